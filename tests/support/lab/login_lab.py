"""A lab whose etcd demands a login."""

import os
from collections.abc import Iterator

import pytest
from bgplb_lab import standard
from bgplb_lab.errors import LabError
from bgplb_lab.etcdctl import etcdctl
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Auth

from tests.support.lab.lifecycle import lab_options, running_lab


@pytest.fixture
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A lab of one test's own; the parameter says how daemons log in."""
    with running_lab(Lab(f"t{os.getpid()}", print, standard.topology(lab_options(auth=request.param)))) as lab:
        yield lab


def assert_access_is_enforced(lab: Lab) -> None:
    """Check that missing or wrong credentials are rejected, so the failover really ran under access control."""
    command = ("env", "ETCDCTL_API=3", "etcdctl", f"--endpoints={lab.topology.etcd_urls['etcd-1']}")
    ask = ("get", "--prefix", "/bgplb/v1/leader")
    with pytest.raises(LabError):
        lab.run_on("orch-1", *command, "--cacert=/etc/bgplb/ca.pem", *ask)
    if lab.topology.auth is Auth.CERTIFICATE:
        operator = ("--cacert=/etc/bgplb/ca.pem", "--cert=/etc/bgplb/operator.pem", "--key=/etc/bgplb/operator.key")
        assert "/bgplb/v1/leader" in lab.run_on("orch-1", *command, *operator, *ask)
        with pytest.raises(LabError, match="permission denied"):
            lab.run_on("orch-1", *command, *operator, "put", "/bgplb/v1/leader", "x")
    assert "/bgplb/v1/leader" in etcdctl(lab, *ask)

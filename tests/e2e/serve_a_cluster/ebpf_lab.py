"""A lab whose nodes replace kube-proxy with eBPF."""

import json
import os
from collections.abc import Iterator

import pytest
from bgplb_lab import standard
from bgplb_lab.lab import Lab
from bgplb_lab.topology import Cni

from tests.support.lab.lifecycle import lab_options, need_machine, or_skip, running_lab
from tests.support.lab.status import wait_status


@pytest.fixture(scope="module", params=[Cni.CALICO_EBPF, Cni.CILIUM])
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    need_machine()
    topology = standard.topology(lab_options(pods=True, cni=request.param, health_check=True))
    with or_skip(), running_lab(Lab(f"ebpf{os.getpid()}", print, topology)) as lab:
        yield lab


def wait_not_ok(lab: Lab, text: str) -> dict:
    return wait_status(lab, text, lambda status: status["verdict"]["word"] != "OK" and text in json.dumps(status))

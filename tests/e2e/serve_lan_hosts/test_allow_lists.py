"""An allow-list from manifest to packet in the home lab, also with an edge of the previous release."""

import sys

import pytest
import yaml
from bgplb_lab.demo import EDGE
from bgplb_lab.home import PUBLIC

from tests.support.host_step import HIDDEN
from tests.support.internals import MAX_ALLOWED
from tests.support.lab.home import ASK, ECHO, home_lab
from tests.support.lab.versions import other_version, replace_daemon
from tests.support.waiting import until

pytestmark = [pytest.mark.alone, pytest.mark.lab, pytest.mark.chaos]

POOL = "expose-tcp-443"
OTHERS = [f"10.{n // 200}.{n % 200}.0/25" for n in range(MAX_ALLOWED - 1)]
SOURCE = f"import socket; s = socket.socket(type=2); s.connect(('{PUBLIC}', 9)); print(s.getsockname()[0])"


def set_sources(lab, sources):
    (path,) = (lab.disk_folder / "manifests").glob(f"*{POOL}*")
    manifest = yaml.safe_load(path.read_text())
    manifest["spec"]["portMappings"][0]["sources"] = sources
    path.write_text(yaml.safe_dump(manifest))


def test_allow_list_filters_also_on_an_edge_that_is_rolled_back(tmp_path):
    old = other_version(tmp_path)
    with home_lab("allow") as lab:
        assert lab.expose("443/tcp", "--to", ECHO, HIDDEN).returncode == 0
        assert lab.ask()
        set_sources(lab, OTHERS)
        until(lambda: not lab.ask(), "the client to be refused")
        lab.wait_until_ok()
        assert lab.run_on(EDGE, sys.executable, "-I", "-S", "-c", ASK, PUBLIC, "443").strip()
        done = lab.bgplb("verify", "failover", "--yes", on=EDGE)
        assert done.returncode == 0 and "because the port has an allow-list" in done.stdout, done.stdout + done.stderr

        set_sources(lab, [*OTHERS, lab.run_on("client", sys.executable, "-c", SOURCE).strip()])
        until(lab.ask, "the client to be served")

        replace_daemon(lab, EDGE, old)
        assert lab.ask()
        set_sources(lab, OTHERS)
        until(lambda: not lab.ask(), "the old edge to refuse the client")
        lab.wait_until_ok()

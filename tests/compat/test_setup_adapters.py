"""The released functions of the setup commands still block, print and return what they did."""

import subprocess
import sys
from pathlib import Path

from typer.testing import CliRunner

from orchestrator.cli.main import app

SCRIPT = """
import socket
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from orchestrator.cli.etcd_site import listening
from orchestrator.cli.expose.folder import locked
from orchestrator.cli.setup.site import generate
from orchestrator.cli.site_join import read_machine
from orchestrator.kube.enrolment.identity import LIFETIME, Authority, asked_by, new_key
from orchestrator.site.description import Decider
from orchestrator.site.generate import read
from orchestrator.store.certificates import end_of

assert generate(read(Path("site.yaml")), Path("site.yaml")) is True
assert read_machine(Path("machines/gw-a.yaml")).name == "gw-a"

with socket.create_server(("127.0.0.1", 0)) as server:
    assert listening([Decider(name="here", address="127.0.0.1")], server.getsockname()[1]) == {"here": True}

now = datetime(2030, 1, 1, tzinfo=UTC)
authority = Authority(Path("pki/ca.pem").read_bytes(), Path("pki/ca.key").read_bytes())
chain = authority.sign(x509.load_pem_x509_csr(asked_by("gw-a", new_key())), now)
assert end_of(chain.decode()) == now + LIFETIME

from orchestrator.intent import exposures
from fsm.records.forwarding import PortMapping

with locked(Path("manifests")) as folder:
    manifest = exposures.manifest("ssh", folder.group(None).name, PortMapping("", "tcp", 22, 22, "10.79.0.1"))
    manifest = exposures.configured(manifest, ("10.10.0.21", 22), {}, None)
    pool = folder.preview("ssh", manifest)
    folder.save("ssh", manifest)
with locked(Path("manifests")) as folder:
    assert pool in folder.intent.pools
    folder.delete(pool)
assert not Path("manifests/ssh.yaml").exists()
"""


def test_released_setup_functions_work_through_their_adapters(tmp_path: Path) -> None:
    (tmp_path / "manifests").mkdir()
    for example, file in (("site", "site.yaml"), ("manifests", "manifests/web.yaml")):
        (tmp_path / file).write_text(CliRunner().invoke(app, ["config", "example", example]).stdout)
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "machines/gw-a.yaml: created" in done.stdout

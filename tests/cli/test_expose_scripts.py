"""A host's script routes what a UDP service sends first only once the site's agents can carry that."""

import pytest
from typer.testing import CliRunner

from fsm.records import AgentRecord
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.store.port import Put
from orchestrator.store.schema.records import encode
from tests.cli.fakes import KEYS, InstantClock
from tests.cli.test_server_guards import GROUP
from tests.contract.store.fake import FakeEtcd


@pytest.mark.parametrize(
    ("role", "name", "version", "falls_back"),
    [
        ("edge", "two", "0.5.0.dev0+s630814a934", True),
        ("node", "gw-a", "0.5.0.dev0+s630814a934", True),
        ("node", "gw-a", "0.6.0.dev0+s52fa1e70f9", False),
        ("node", "of-another-group", "0.5.0.dev0+s630814a934", False),
    ],
)
def test_the_script_routes_only_replies_while_an_agent_is_older(tmp_path, role, name, version, falls_back):
    (folder := tmp_path / "manifests").mkdir()
    (folder / "site.yaml").write_text(GROUP.replace("gateways: []", "gateways: [gw-a]"))
    settings = f"name: one\netcd: {{endpoints: ['http://127.0.0.1:1']}}\nmanifests: {folder}\n"
    (tmp_path / "orchestrator.yaml").write_text(settings)
    etcd = FakeEtcd(InstantClock())
    etcd.commit([Put(KEYS.agent(role, name), encode(AgentRecord(name, role, "1", version)))])
    env = Environment(open_store=lambda *_: etcd.client(), etc=tmp_path, run=tmp_path)

    def expose(words):
        result = CliRunner().invoke(app, ["expose", *words.split()], obj=env)
        assert result.exit_code == 0, result.output
        return result.output

    expose("range 192.168.1.240-250")
    for words in (
        "5060/udp --to 192.168.1.20 --keep-client-address --wait 0",
        "outbound 192.168.1.20 --wait 0",
        "routes 192.168.1.20",
    ):
        output = expose(words)
        assert "ct original proto-dst 5060" in output
        assert (f"upgrade {name}," in output) == falls_back
        assert ("iif lo ipproto udp sport 5060" in output) != falls_back

"""A server that sends notifications."""

import json
import subprocess

from typer.testing import CliRunner

from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from tests.support.daemons.box import BGPLB, Daemon
from tests.support.etcd.cluster import free_ports
from tests.support.waiting import until

SECRET = "hunter2"


class Server:
    def __init__(self, folder, etcd, web, name="vps"):
        self.name = name
        self.folder, self.etcd, self.web, self.daemon, self.printed = folder, etcd, web, None, ""
        self.port, self.other_port = free_ports(2)
        self.config = folder / "orchestrator.yaml"
        folders = {"state_dir": str(folder / "state"), "run_dir": str(folder / "run")}
        settings = {"name": name, "etcd": {"endpoints": etcd.endpoints}, "http": {"listen": f"127.0.0.1:{self.port}"}}
        self.config.write_text(json.dumps(settings | folders))

    def start(self):
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen([*BGPLB, "orchestrator", "--config", self.config], stderr=log)
        self.daemon = Daemon(process, self.folder / "log")
        until((self.folder / f"run/{self.name}.sock").exists, "the admin socket", 90, 0.2)

    def bgplb(self, *words, code=0, stdin=None):
        environment = Environment(etc=self.folder, run=self.folder / "run")
        done = CliRunner().invoke(app, words, input=stdin, obj=environment, catch_exceptions=False)
        assert done.exit_code == code and SECRET not in done.output, done.output
        return done.output

    def receivers(self):
        return {each["name"]: each for each in json.loads(self.bgplb("notify", "list", "-o", "json"))["receivers"]}

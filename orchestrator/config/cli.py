"""Configuration of the command line: /etc/bgplb/cli.yaml."""

from orchestrator.config.problems import setting
from orchestrator.config.sections import Etcd, Section


class CliConfig(Section):
    """How the command line connects to etcd."""

    name: str | None = setting(
        None,
        "Name under which your requests are recorded. Default: your login name",
        allowed="a string of 1 to 64 characters",
        min_length=1,
        max_length=64,
    )
    etcd: Etcd = setting(..., "Connection to etcd", allowed="a mapping with at least endpoints")

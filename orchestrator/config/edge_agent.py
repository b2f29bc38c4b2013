"""Configuration of an edge agent: /etc/bgplb/edge-agent.yaml."""

from typing import Annotated, ClassVar

from pydantic import AfterValidator, Field

from fsm.records._usage import PortUse
from orchestrator.config.problems import setting
from orchestrator.config.sections import AgentConfig

_PORTS_RULE = "a list of ports or ranges, such as [443/tcp, 5000-5010/udp]"
_Port = Annotated[str, AfterValidator(lambda text: PortUse.parse(text).label)]
_Ports = Annotated[tuple[_Port, ...], Field(strict=False)]


class EdgeAgentConfig(AgentConfig):
    """An edge agent steers each pool to one gateway."""

    LISTEN: ClassVar[str] = "127.0.0.1:9178"

    kept_ports: _Ports = setting((), "Ports of this host's own addresses that are never forwarded", allowed=_PORTS_RULE)

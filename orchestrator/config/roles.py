"""The configuration model of each role, whose file is /etc/bgplb/ROLE.yaml."""

from orchestrator.config.cli import CliConfig
from orchestrator.config.edge_agent import EdgeAgentConfig
from orchestrator.config.node_agent import NodeAgentConfig
from orchestrator.config.orchestrator import OrchestratorConfig
from orchestrator.config.sections import DaemonConfig

DAEMON_MODELS: dict[str, type[DaemonConfig]] = {
    "orchestrator": OrchestratorConfig,
    "edge-agent": EdgeAgentConfig,
    "node-agent": NodeAgentConfig,
}
MODELS: dict[str, type[CliConfig | DaemonConfig]] = {**DAEMON_MODELS, "cli": CliConfig}

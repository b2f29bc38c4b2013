"""Configuration of a node agent: /etc/bgplb/node-agent.yaml."""

from pathlib import Path
from typing import Annotated, ClassVar, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from fsm.targets import TARGET_RULE, Target
from orchestrator.config.egress import Egress
from orchestrator.config.problems import raise_if_invalid, ranged, setting
from orchestrator.config.sections import (
    MAX_RULES,
    NODE_NAME,
    NODE_NAME_RULE,
    AbsolutePath,
    AgentConfig,
    IpAddress,
    Section,
)


def _target(text: str) -> str:
    Target.parse(text)
    return text


MAX_LAN_TARGETS = 256


class Lan(Section):
    """The cluster LAN. A gateway that loses it while other gateways have it is unhealthy."""

    address: IpAddress = setting(
        ..., "Address of this host on the cluster LAN", allowed="an IPv4 or IPv6 address", example="10.10.0.11"
    )
    interface: str | None = setting(
        None,
        "Interface of the cluster LAN. Default: the one with `address`",
        allowed="the name of an interface, 1 to 15 characters",
        pattern=r"^[^\s/]{1,15}$",
    )
    targets: Annotated[tuple[IpAddress, ...], Field(strict=False)] = setting(
        (),
        "Addresses of LAN nodes that are always up and are not gateways; must be the same on all gateways. They show "
        "which gateway has lost the LAN",
        allowed=f"a list of IPv4 or IPv6 addresses, at most {MAX_LAN_TARGETS}",
        max_length=MAX_LAN_TARGETS,
        example=["10.10.0.21"],
    )


class NodeAgentConfig(AgentConfig):
    """A node agent runs a gateway: tunnels, BGP announcements and the return path."""

    LISTEN: ClassVar[str] = "127.0.0.1:9179"

    name: str = setting(
        ..., "Name of this gateway; must be unique", allowed=NODE_NAME_RULE, pattern=NODE_NAME, max_length=63
    )
    lan: Lan = setting(..., "The cluster LAN", allowed="a mapping with at least address")
    egress: Egress | None = setting(
        None,
        "SRv6 egress, if this host forwards tenant traffic",
        allowed="a mapping with interface, router, segments and locator",
        example={
            "interface": "eth1",
            "router": "2001:db8:f0::1",
            "segments": "2001:db8:5000::/36",
            "locator": "2001:db8:500a::/48",
        },
    )
    allowed_targets: Annotated[tuple[Annotated[str, AfterValidator(_target)], ...], Field(strict=False)] = setting(
        (),
        "The only services that traffic from the tunnels and health checks may reach, whatever etcd says. Empty: all",
        allowed=f"a list of at most {MAX_RULES}, each {TARGET_RULE}",
        max_length=MAX_RULES,
    )
    shutdown: Literal["drain", "leave"] = setting(
        "drain",
        "On SIGTERM: `drain` hands the pools to a ready standby first, for 10 s at most; `leave` exits at once",
        allowed="drain or leave",
    )
    linger_ms: int = ranged(
        0,
        "Time to keep running after the handover, in milliseconds; for pods, whose tunnels end with the agent",
        0,
        10_000,
        "milliseconds",
    )
    net_sysctl_dir: AbsolutePath = setting(
        Path("/proc/sys/net"),
        "Folder through which network sysctls are written; for containers, whose /proc/sys is read-only",
        allowed="an absolute path",
    )

    def is_compute_node(self, *, has_tunnels: bool) -> bool:
        """Return whether the host only serves tenants. A gateway has tunnels, or announces its locators by BGP."""
        return self.egress is not None and self.egress.address is None and not has_tunnels

    @model_validator(mode="after")
    def _check_tenant_tables(self) -> Self:
        """Reject a tenant VRF whose routing table is one of those that the gateway reserves for return traffic."""
        reserved = self.tables.gateway_tables
        allowed = f"none of {reserved[0]} to {reserved[-1]}, the return-path tables"
        tenants = enumerate(self.egress.tenants if self.egress else ())
        raise_if_invalid([(f"egress.tenants.{i}.table", allowed) for i, tenant in tenants if tenant.table in reserved])
        return self

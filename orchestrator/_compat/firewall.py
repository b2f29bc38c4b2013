"""The released `orchestrator.site.firewall.boot_unit`."""

from pathlib import Path

from orchestrator.site.firewall import added_rules


def boot_unit(etc: Path) -> str:
    """Return a systemd unit that restores the added rules which a reboot clears, or "" if there are none.

    It is for hosts without bgplb-firewall.service, and acts only at boot.
    """
    commands = "".join(f"ExecStart=-{rule}\n" for rule in added_rules(etc) if not rule.persistent)
    if not commands:
        return ""
    return f"""[Unit]
Description=Firewall rules added by bgplb --open-firewall
After=network.target nftables.service netfilter-persistent.service docker.service

[Service]
Type=oneshot
CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW
NoNewPrivileges=yes
{commands}
[Install]
WantedBy=multi-user.target
"""

"""Writes the shell script that installs a LAN host's routes. No I/O.

It adds a systemd unit that keeps restoring them, because a host loses routes with its link or address, and nftables
rules with a reload of its firewall. Running a newer script removes what is no longer listed.
"""

import re
from ipaddress import ip_address

from fsm._numbers import ROUTED_HOST_NFT_PREFIX, Priority
from orchestrator.site.expose.host_routes import HostRoutes

_HEAD = """\
#!/bin/sh
# Routes of {host} through bgplb. Run as root on that host, and again after each change.
set -e
routes=/etc/{name}.conf marks=/etc/{name}.nft
unit=/etc/systemd/system/{name}.service
"""
_CHECK_HOST = """\
ip -o address show to {host} | grep -q . || {{ echo "This host does not have {host}." >&2; exit 1; }}
ip -o route get {hop} | grep -qv ' via ' || {{ echo "{hop} is not on this host's LAN." >&2; exit 1; }}
"""
_CHECK_NFT = """\
command -v nft >/dev/null || {{ echo "Install the package nftables first." >&2; exit 1; }}
"""
_ROUTES = """\
cat > $routes.new <<'END'
{commands}END
{batch} $routes.new 2>/dev/null || true
touch $routes
stale=$(grep -vxFf $routes.new $routes | sed 's/ add / del /')
mv $routes.new $routes
{{ echo "$stale"; cat $routes; }} | {batch} - 2>/dev/null || true
"""
_MARKS = """\
cat > $marks <<'END'
table {table}
flush table {table}
table {table} {{
  chain replies {{
{marks}  }}
  chain own {{ type route hook output priority {priority}; jump replies; }}
  chain containers {{ type filter hook prerouting priority {priority}; jump replies; }}
}}
END
nft -f $marks
"""
_NO_MARKS = """\
[ ! -e $marks ] || {{ rm $marks; nft delete table {table} 2>/dev/null || true; }}
"""
_INSTALL = """\
restore="{batch} $routes 2>/dev/null; [ ! -e $marks ] || nft list table {table} >/dev/null 2>&1 || nft -f $marks"
cat > $unit <<END
[Unit]
Description=Routes of {host} through bgplb
DefaultDependencies=no
After=local-fs.target nftables.service
Before=network-pre.target
Wants=network-pre.target
[Service]
ExecStartPre=-/bin/sh -c '$restore'
ExecStart=/bin/sh -c 'while sleep 2; do $restore; done'
CapabilityBoundingSet=CAP_NET_ADMIN
NoNewPrivileges=yes
[Install]
WantedBy=multi-user.target
END
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  systemctl enable --now {name}.service
else
  echo "No systemd. Run this at each boot, once the LAN is up: $restore" >&2
fi
"""
_STOP = """\
[ ! -d /run/systemd/system ] || [ ! -e $unit ] || systemctl disable --now {name}.service
"""
_UNINSTALL = """\
rm -f $routes $unit
"""


def script(needed: HostRoutes) -> str:
    """Return the script for a host. If it needs no route, the script removes earlier ones."""
    version, name = ip_address(needed.host).version, f"bgplb-routes-{needed.host.replace(':', '-')}"
    if not needed.commands:
        parts = [_STOP, _ROUTES, _NO_MARKS, _UNINSTALL]
    elif needed.marks:
        parts = [_CHECK_HOST, _CHECK_NFT, _ROUTES, _MARKS, _INSTALL]
    else:
        parts = [_CHECK_HOST, _ROUTES, _NO_MARKS, _INSTALL]
    return "".join((_HEAD, *parts)).format(
        host=needed.host,
        hop=next(iter(needed.next_hops), ""),
        name=name,
        table=f"{'ip6' if version == 6 else 'ip'} {ROUTED_HOST_NFT_PREFIX}{re.sub('[:.]', '_', needed.host)}",
        priority=Priority.ROUTED_HOST,
        batch=f"ip -{version} -force -batch",
        commands="".join(f"{line}\n" for line in needed.commands),
        marks="".join(f"    {line}\n" for line in needed.marks),
    )

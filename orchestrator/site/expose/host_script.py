"""Writes the shell script that installs a LAN host's routes. No I/O.

It adds a systemd unit that keeps restoring them, because a host loses routes with its link or address, and nftables
rules with a reload of its firewall. Running a newer script removes what is no longer listed.
"""

import gzip
import re
from base64 import b64encode
from collections.abc import Iterable
from ipaddress import ip_address

from fsm._numbers import ROUTED_HOST_NFT_PREFIX, Priority
from orchestrator.site.expose.host_routes import HostRoutes, former_clients

_HEAD = """\
#!/bin/sh
# Routes of {host} through bgplb. Run as root on that host, and again after each change.
set -e
routes=/etc/{name}.conf other=/etc/{name}.other marks=/etc/{name}.nft ports=/etc/{name}.ports
unit=/etc/systemd/system/{name}.service
"""
_CHECK_IP = """\
ip -batch /dev/null 2>/dev/null || {{ echo "Install iproute2 first; BusyBox is not enough." >&2; exit 1; }}
"""
_CHECK_HOST = """\
ip -o address show to {host} | grep -q . || {{ echo "This host does not have {host}." >&2; exit 1; }}
ip -o route get {hop} | grep -qv ' via ' || {{ echo "{hop} is not on this host's LAN." >&2; exit 1; }}
"""
_CHECK_NFT = """\
command -v nft >/dev/null || {{ echo "Install the package nftables first." >&2; exit 1; }}
"""
_ROUTES = """\
apply() {{
  cat > $2.new
  ip -$1 -force -batch $2.new 2>/dev/null || true
  touch $2
  stale=$(grep -vxFf $2.new $2 | sed 's/ add / del /')
  mv $2.new $2
  {{ echo "$stale"; cat $2; }} | ip -$1 -force -batch - 2>/dev/null || true
  [ -s $2 ] || rm $2
}}
apply {version} $routes <<'END'
{commands}END
apply {other_version} $other <<'END'
{other_commands}END
"""
_MARKS = """\
cat > $marks <<'END'
table {table}
delete table {table}
table {table} {{
  chain replies {{
{marks}  }}
  chain own {{ type route hook output priority {priority}; jump replies; }}
  chain containers {{ type filter hook prerouting priority {priority}; jump replies; }}
{clients}}}
END
"""
_CLIENTS = """\
  chain clients {{
{rules}  }}
  chain leaving {{ type filter hook postrouting priority {priority}; jump clients; }}
  chain arriving {{ type filter hook input priority {priority}; ct direction original jump clients; }}
"""
# These lines replace the table's closing brace, because nft 0.9.8 crashes if they are in a second block.
_CONTAINERS = """\
sed '$d' $marks > $marks.new
cat >> $marks.new <<'END'
{containers}}}
END
nft -c -f $marks.new && mv $marks.new $marks || echo "warning: containers can only reply with this nft or kernel." >&2
rm -f $marks.new
"""
_LOAD_MARKS = """\
nft -f $marks
"""
_NO_MARKS = """\
if [ -e $marks ]; then
  rm $marks
  if nft list chain {table} clients 2>/dev/null | grep -q 'counter packets [1-9]'; then
    nft -f - <<'END'
table {table}
delete table {table}
table {table} {{
{former_clients}}}
END
    echo "Until the next boot, the table {table} keeps open connections off the home line." >&2
  else
    nft delete table {table} 2>/dev/null || true
  fi
fi
"""
# The kernel merges all reservations into one list, so each script's file records which ports are its own.
_RESERVE = """\
# Keep this host's own clients off the exposed UDP ranges.
cat > $ports.sh <<'END'
reserved=/proc/sys/net/ipv4/ip_local_reserved_ports
touch $ports
list=$(awk -v wanted="$wanted" -v file=$ports -v old="$(cat $ports)" -v now="$(cat $reserved)" \\
  -v all="$(cat ${{ports%/*}}/bgplb-routes-*.ports | xargs)" -v range="$(cat ${{reserved%/*}}/ip_local_port_range)" '
  function add(text, set,  runs, ends, i, n, p) {{
    for (i = split(text, runs, /[ ,]/); i; i--) {{
      n = split(runs[i], ends, "-"); for (p = ends[1] + 0; p <= ends[n] + 0; p++) set[p]++
    }}
  }}
  function show(set,  p, text) {{
    for (p = 1; p <= 65536; p++) if (!set[p] != !set[p - 1]) text = text (set[p] ? "," p : "-" (p - 1))
    return substr(text, 2)
  }}
  BEGIN {{
    add(wanted, want); add(old, mine); add(all, ours); add(now, taken); split(range, limit)
    for (p in mine) if (ours[p] == 1) taken[p] = 0
    for (p = limit[1] + 0; p <= limit[2] + 0; p++) {{ left += !taken[p] && !want[p]; shared += want[p] }}
    if (left >= 4096) {{ for (p in want) if (want[p] && (!taken[p] || ours[p])) taken[p] = kept[p] = 1 }}
    else if (shared) print "warning: clients on this host will use exposed UDP ports too." | "cat >&2"
    print show(kept) > file; print show(taken)
  }}')
echo "$list" > $reserved || echo "warning: add $wanted to net.ipv4.ip_local_reserved_ports yourself." >&2
END
wanted={udp_ranges}
. $ports.sh
"""
_RELEASE = """\
[ ! -e $ports.sh ] || {{ wanted=; . $ports.sh; rm $ports $ports.sh; }}
"""
# IPv6 prefers the table's `unreachable` route to a next hop that has failed to answer, and asks it only once a minute.
_RETRY_HOP = "; ip neigh flush to {} nud failed"
_PROVE = """\
prove() {{
  ip neigh flush to $2 nud failed nud incomplete >/dev/null 2>&1 || true
  found=$(ip -o route get $1 2>&1) || true
  case $found in *" via $2 "*) return; esac
  echo "The routes have no effect: 'ip route get $1' must show 'via $2', but shows: $found" >&2
  echo "Look for an earlier rule in 'ip -{version} rule', and for errors of '{batch} $routes'." >&2
  exit 1
}}
{proofs}"""
# A route that another script of ours has added shows its table.
_PROVE_CONFINED = """\
if found=$(ip -o route get {other_client} 2>/dev/null) && ! echo "$found" | grep -q ' table 77[0-9]\\{{6\\}} '; then
  echo "IPv{other_version} still reaches the internet: $found" >&2
  echo "Look for an earlier rule in 'ip -{other_version} rule'." >&2
  exit 1
fi
"""
_INSTALL = """\
restore="{batch} $routes 2>/dev/null{retries}"
[ ! -e $other ] || restore="$restore; ip -{other_version} -force -batch $other 2>/dev/null"
restore="$restore; [ ! -e $marks ] || nft list table {table} >/dev/null 2>&1 || nft -f $marks"
[ ! -e $ports ] || restore="$restore; cat $reserved $ports | grep . | paste -sd, - 2>/dev/null > $reserved"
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
  systemctl enable {name}.service
  systemctl restart {name}.service
else
  echo "No systemd. Run this at each boot, once the LAN is up: $restore" >&2
fi
"""
_STOP = """\
[ ! -d /run/systemd/system ] || [ ! -e $unit ] || systemctl disable --now {name}.service
"""
_UNINSTALL = """\
rm -f $unit
"""


def _clients(rules: Iterable[str]) -> str:
    return _CLIENTS.format(rules="".join(f"    {line}\n" for line in rules), priority=Priority.GUARDS)


def one_line(needed: HostRoutes) -> str:
    """Return `script` as one line to paste into a root shell. A damaged copy fails its checksum, and runs nothing."""
    packed = b64encode(gzip.compress(script(needed).encode(), mtime=0)).decode()
    return f"sh -c 's=$(echo {packed} | base64 -d | gzip -d) && eval \"$s\"'"


def undo_line(host: str) -> str:
    """Return the command that undoes the script on that host."""
    return f"sh /etc/bgplb-routes-{host.replace(':', '-')}.sh undo"


def script(needed: HostRoutes) -> str:
    """Return the script for a host. If it needs no route, the script removes earlier ones."""
    version, name = ip_address(needed.host).version, f"bgplb-routes-{needed.host.replace(':', '-')}"
    ports = _RESERVE if needed.udp_ranges else _RELEASE
    if not needed.commands:
        parts = [_STOP, _ROUTES, _NO_MARKS, ports, _UNINSTALL]
    elif needed.marks:
        marks = [_MARKS, _CONTAINERS if needed.containers else "", _LOAD_MARKS]
        parts = [_CHECK_IP, _CHECK_HOST, _CHECK_NFT, _ROUTES, *marks, ports, _INSTALL, _PROVE]
    else:
        parts = [_CHECK_IP, _CHECK_HOST, _ROUTES, _NO_MARKS, ports, _INSTALL, _PROVE]
    if needed.refused:
        parts.append(_PROVE_CONFINED)
    return "".join((_HEAD, *parts)).format(
        host=needed.host,
        hop=next(iter(needed.next_hops), ""),
        name=name,
        version=version,
        other_version=10 - version,
        other_client=needed.refused,
        other_commands="".join(f"{line}\n" for line in needed.other_version),
        clients=_clients(needed.remembering),
        former_clients=_clients(former_clients(needed.host)),
        udp_ranges=",".join(needed.udp_ranges),
        retries="".join(_RETRY_HOP.format(hop) for hop in dict.fromkeys(needed.next_hops) if version == 6),
        proofs="".join(f'prove "{lookup}" {hop}\n' for lookup, hop in needed.lookups),
        containers="".join(f"  {line}\n" for line in needed.containers),
        table=f"{'ip6' if version == 6 else 'ip'} {ROUTED_HOST_NFT_PREFIX}{re.sub('[:.]', '_', needed.host)}",
        priority=Priority.ROUTED_HOST,
        batch=f"ip -{version} -force -batch",
        commands="".join(f"{line}\n" for line in needed.commands),
        marks="".join(f"    {line}\n" for line in needed.marks),
    )

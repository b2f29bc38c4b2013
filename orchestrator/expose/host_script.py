"""Writes a LAN host's step: the shell script that installs `host_program`. No I/O.

A systemd unit keeps the program running. It learns of ports, and restores what the host loses with its link or address,
or with a reload of its firewall.
"""

import gzip
import re
from base64 import b64encode
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network

from fsm.records.forwarding import format_ports
from fsm.records.return_routes import CHECK_SOURCES, nat_addresses
from orchestrator.expose.host_program import file_name, fill, program
from orchestrator.expose.host_routes import HostRoutes

_HEAD = """\
#!/bin/sh
# Routes of @HOST@ through bgplb. Run as root on that host.
set +e
fail() { echo "$*" >&2; exit 1; }
"""
_CHECK_HOST = """\
ip -batch /dev/null 2>/dev/null || fail "Install iproute2 first; BusyBox is not enough."
ip -o address show to @HOST@ | grep -q . || fail "This host does not have @HOST@."
"""
_CHECK_HOP = """\
ip -o route get {hop} | grep -qv ' via ' || fail "{hop} is not on this host's LAN."
"""
_CHECK_NFT = """\
command -v nft >/dev/null || fail "Install the package nftables first."
"""
_WRITE = """\
cat > /etc/@NAME@.sh.new <<'PROGRAM' && mv /etc/@NAME@.sh.new /etc/@NAME@.sh || exit
{program}PROGRAM
set -- '{command}'; . /etc/@NAME@.sh
"""
# A host that has the program knows its ports better than a copy of this script, which may be old.
_INSTALL = """\
stop
[ -e $base.list ] && grep -qs "$base.sh run" $unit || cat > $base.list <<'END'
{ports}END
apply @OTHER_V@ $base.other <<'END'
{other_version}END
restore reload; restored=$?
rm -f $base.ports.sh
cat > $unit <<END
[Unit]
Description=Routes of $host through bgplb
DefaultDependencies=no
After=local-fs.target nftables.service
Before=network-pre.target
Wants=network-pre.target
[Service]
ExecStartPre=-/bin/sh $base.sh restore
ExecStart=/bin/sh $base.sh run
Restart=on-failure
CapabilityBoundingSet=CAP_NET_ADMIN
NoNewPrivileges=yes
[Install]
WantedBy=multi-user.target
END
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload && systemctl enable @NAME@.service && systemctl restart @NAME@.service || exit
else
  start
  echo "No systemd. Run this at each boot: sh $base.sh start" >&2
fi
[ $restored = 0 ] || fail "The rules could not be saved or loaded."
prove() {{
  ip neigh flush to $hop nud failed nud incomplete >/dev/null 2>&1
  found=$(ip -o route get {client} from $host $1 2>&1)
  case $found in *" via $hop "*) return; esac
  fail "The routes have no effect: 'ip route get {client} from $host $1' must show 'via $hop', but shows: $found
Look for an earlier rule in 'ip -@V@ rule', and for errors of 'ip -@V@ -force -batch $base.conf'."
}}
prove_port() {{ prove "mark $mark"; [ -z "$by_port" ] || prove "ipproto $proto sport $first"; }}
each prove_port || exit
for hop in @OUTBOUND_HOPS@; do prove; done
"""
# A route that another script of ours has added shows its table.
_PROVE_CONFINED = """\
if found=$(ip -o route get {refused} 2>/dev/null) && ! echo "$found" | grep -q ' table 77[0-9]\\{{6\\}} '; then
  fail "IPv@OTHER_V@ still reaches the internet: $found
Look for an earlier rule in 'ip -@OTHER_V@ rule'."
fi
"""
_DONE = """\
echo "Done. To undo it: sh $base.sh undo"
"""


def script(needed: HostRoutes) -> str:
    """Return the script for a host. If it needs no route, the script removes what an earlier one has installed."""
    if not needed.next_hops:
        return fill(_HEAD + _WRITE.format(program=program(needed), command="undo"), needed)
    install = _INSTALL.format(
        ports=_lines(f"{x.protocol} {x.first} {x.last} {x.next_hop}" for x in needed.ports),
        other_version=_lines(needed.other_version),
        client=ip_network(CHECK_SOURCES[ip_address(needed.host).version])[0],
    )
    parts = (
        _HEAD,
        _lines(_summary(needed)),
        _CHECK_HOST,
        *(_CHECK_HOP.format(hop=hop) for hop in nat_addresses(needed.next_hops)[:1]),
        _CHECK_NFT if needed.ports else "",
        _WRITE.format(program=program(needed), command="functions"),
        install,
        _PROVE_CONFINED.format(refused=needed.refused) if needed.refused else "",
        _DONE,
    )
    return fill("".join(parts), needed)


def one_line(needed: HostRoutes) -> str:
    """Return `script` as one line to paste into a root shell. A damaged copy fails its checksum, and runs nothing."""
    unindented = re.sub("(?m)^ +", "", script(needed))
    packed = b64encode(gzip.compress(unindented.encode(), mtime=0)).decode()
    return f"sh -c 's=$(echo {packed} | base64 -d | gzip -d) && eval \"$s\"'"


def undo_line(host: str) -> str:
    """Return the command that undoes the script on that host."""
    return f"sh /etc/{file_name(host)}.sh undo"


def _summary(needed: HostRoutes) -> Iterator[str]:
    """Yield comments that tell a reader what the program will route."""
    for each in needed.ports:
        ports = format_ports("", each.first, each.last)
        yield f"# Replies of {ports}/{each.protocol}: default via {each.next_hop} src {needed.host}"
    for hop in needed.outbound_hops:
        yield f"# Internet traffic: default via {hop} src {needed.host}"


def _lines(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in lines)

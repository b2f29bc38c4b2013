"""Writes the shell program that stays on a LAN host, and routes the ports that the gateways name. No I/O.

An nftables set records the gateways' port notices. The program saves them, and derives the rules from the saved list.
Policy rules route by the source port, which needs no conntrack entry and outlives a flush of nftables. Marks add what
only conntrack knows: containers' published ports, and ICMP errors.

`@NAME@` in a template is a value from Python. Only validated addresses and numbers enter the text.
"""

import re
from collections.abc import Iterable
from ipaddress import ip_address, ip_network

from fsm.numbers import ROUTED_HOST_NFT_PREFIX, Mark, Priority, RouteTable, RulePriority, Snat
from fsm.records.return_routes import CHECK_SOURCES, IP_PROTOCOL, KINDS, NEXT_HOPS, TAG, VALID_S
from fsm.types import MAX_CHECK_INTERVAL_S
from orchestrator.expose.host_routes import OWN_ROUTES, HostRoutes, not_routed

MAX_PORTS = 512
"""The most ports and ranges that a host routes."""
_CLOSING_S = MAX_CHECK_INTERVAL_S + 30
"""How long the gateways may take to find that a route is gone."""
_NEVER_PASSED = 110
"""Foreign rules up to this priority stay first. Some programs move the rule for the local table to 100."""
_PORT_RULES = "LOCAL_PORTS", "BOUND_PORTS", "OTHER_PORTS", "UNBOUND_PORTS", "PORTS_END"

_HEAD = """\
# Routes of @HOST@ through bgplb. To remove them: sh /etc/@NAME@.sh undo
host=@HOST@ base=/etc/@NAME@ unit=/etc/systemd/system/@NAME@.service table="@IP@ @TABLE@"
reserved=/proc/sys/net/ipv4/ip_local_reserved_ports ahead=0
"""
# `hop` and `port` set the variables that the other functions use. `check` is `ReturnRoute.check_source`, for which it
# takes the CRC-32 from gzip's trailer. No policy rule can match port 65535.
_VARIABLES = """\
hop() {
  hop=$1
  id=@HOP_ID@
  to="table $((@FIRST_TABLE@ + id))" mark=$(printf %#x $((@MARK@ ^ (id / 256 << 24 | id % 256))))
}
port() {
  proto=$1 first=$2 last=$3; hop $4
  ports=$first-$last; [ $first != $last ] || ports=$first
  selector=; [ $first = 65535 ] || selector="ipproto $proto sport $first-$((last < 65535 ? last : 65534))"
  by_port=$selector; [ $proto = udp ] || [ $first = $last ] || [ $last -lt 32768 ] || by_port=
}
each() { grep -s '^[tu]' $base.list | while read -r line; do port $line; $1; done; }
check() {
  set -- $(printf %s "$hop @NAT_HOST@:$ports$1" | gzip | tail -c8 | od -An -tu1)
  n=$((($1 + $2 * 256 + ($3 + $4 * 256) * 2) % 65534 + 1))
  printf @CHECK_SOURCE@
}
"""
# A table leads to the next hop, or nowhere: never to the home router, except for private networks.
# Repeating an `add` changes nothing, whereas `replace` would wake route monitors and reset learnt path MTUs.
# systemd-networkd deletes foreign rules and routes unless their protocol is `kernel`.
# A reply needs some route before it can be marked, and a home without IPv6 has no default route: hence FALLBACK.
# The kernel records a path MTU by a lookup without ports, which ends in the main table. IPv4 replies therefore have a
# locked MTU, which lets routers fragment them. For IPv6, see `_PATH_MTU`.
_ROUTES = """\
route() { echo "route add $* $to proto kernel"; }
rule() { pref=$(($1 > @REPLIES@ ? $1 : $1 - ahead)); shift; echo "rule add $* pref $pref protocol kernel"; }
hop_table() {
  for net in @NOT_ROUTED@; do route throw $net; done
  route unreachable default metric 4096
  case $hop in @NEXT_HOPS@) link=" dev ${devices%% *} onlink";; *) link=; esac
  route "default via $hop src $host mtu ${1:+$1 }@MTU@$link"@RETRY_HOP@
  [ @V@ = 4 ] || [ -z "$link" ] || route $hop ${link% *}
}
port_routes() {
  hop_table @LOCK@; lookup="lookup ${to#* }"
  rule @LOCAL_REPLIES@ fwmark $mark @OWN_ROUTES@
  rule @REPLIES@ fwmark $mark $lookup
  echo "route get @SOME_CLIENT@ from $host mark $mark"
  rule @FALLBACK@ to $(check /$proto) $lookup
  [ -z "$selector" ] || rule @FALLBACK@ $selector $lookup
  [ "$selector" = "$by_port" ] || rule @NOT_CONFINED@ $selector lookup main
  own="iif lo $by_port fwmark 0/@OWN_CONNECTION@"
  if [ $proto = udp ]; then
    own="iif lo $by_port"
    rule @LOCAL_PORTS@ to $(check " both ways False") $lookup
    rule @LOCAL_PORTS@ to $(check " both ways True") blackhole
  fi
  [ "$by_port" ] || return 0
  for net in @EXCLUDED@; do rule @LOCAL_PORTS@ to $net $own goto $((@PORTS_END@ - ahead)); done
  rule @LOCAL_PORTS@ $own @OWN_ROUTES@
  rule @BOUND_PORTS@ from $host $own $lookup
  [ $proto = tcp ] || { @UNBOUND@; }
  rule @PORTS_END@ nop
}
outbound() {
  :@OUTBOUND@
}
apply() {
  awk '!seen[$0]++' > $2.new
  ip -$1 -force -batch $2.new >/dev/null 2>&1
  touch $2
  stale=$(grep -vxFf $2.new $2 | sed 's/ add / del /')
  mv $2.new $2
  { echo "$stale"; cat $2; } | ip -$1 -force -batch - >/dev/null 2>&1
  [ -s $2 ] || rm $2
}
routes() { { each port_routes; outbound; } | apply @V@ $base.conf; }
"""
# No fixed priority comes before a VPN's, since wg-quick puts its rules before all that exist. So the file has a
# lookup for each next hop. While another table answers it, the ports' rules move `ahead` of one more foreign rule.
_OVERTAKE = """\
restore_routes() {
  while [ -e $base.conf ]; do
    case $(ip -@V@ -force -batch $base.conf 2>/dev/null) in ""|*" table 77"??????" "*) return; esac
    passed=$(ip -@V@ rule | awk -F: -v own=$((@LOCAL_PORTS@ - ahead)) '
      $1 > @NEVER_PASSED@ && $1 < own { last = $1 } END { print last }')
    [ "$passed" ] || return 0
    ahead=$((@REPLIES@ + 1 - passed)); routes
  done
}
"""
# Peer-to-peer programs connect from the TCP port that they listen on, and keep their route.
# `clients` flags each client's connection, and drops its packets on any way but a session address. A UDP client may
# come back from the same port by a forward of the home router, which clears the flag.
# A withdrawn UDP port may go on sending to its `peers` without any request.
_MARKS = """\
marks() {
  reply="ct direction reply ct original @IP@ daddr $host" set="meta mark set $mark" own="@IP@ saddr $host $proto sport"
  [ $proto = tcp ] && number=6 || number=17
  echo "$reply meta l4proto $proto ct original proto-dst $ports $set"
  echo "ct state related $reply ct protocol $number ct original proto-dst $ports $set"
  echo "$reply @IP@ daddr $(check /$proto) $set"
  if [ $proto = udp ]; then
    echo "ct state related ct protocol 17 $(started) $set"
    [ $last != 65535 ] || echo "$own 65535 $set"
  elif [ "$by_port" ]; then
    echo "$own $ports tcp flags & (syn|ack) == syn ct mark set ct mark | @OWN_CONNECTION@"
    echo "$own $ports ct mark & @OWN_CONNECTION@ != 0 meta mark set meta mark | @OWN_CONNECTION@"
  fi
}
started() { echo "ct direction original ct reply @IP@ daddr $host ct reply proto-dst $ports"; }
flag() {
  echo "meta mark $mark ct direction reply rt @IP@ nexthop $hop ct mark & @CLIENT@ == 0" \\
    "@IP@ daddr != @CHECK_SOURCES@ counter name answered ct mark set ct mark | @CLIENT@"
  [ $proto = tcp ] || echo "rt @IP@ nexthop $hop udp sport $ports update @peers { @IP@ daddr . udp sport }"
}
pass() { echo "rt @IP@ nexthop $hop accept"; }
not_udp() { [ $proto = tcp ] || printf 'ct original proto-dst != %s ' $ports; }
clients() {
  flagged="ct mark & @CLIENT@ != 0 ct original @IP@ daddr $host"
  echo "counter answered { }
set peers { typeof @IP@ daddr . udp sport; size 65535; flags dynamic,timeout; timeout 7d; }
chain clients {"
  { each flag; each pass; for hop in $1; do pass; done; } | awk '!seen[$0]++'
  echo "$flagged ct direction reply drop
ct direction original @IP@ daddr . udp sport @peers drop
$flagged ct direction original ct protocol 17 $(each not_udp)ct mark set ct mark & @NO_CLIENT@
}
chain leaving { type filter hook postrouting priority @GUARDS@; jump clients; }
chain arriving { type filter hook input priority @GUARDS@; ct direction original jump clients; }"
}
"""
# IPv6 only. A "packet too big" for UDP finds the next hop's table only by its mark, and with `fwmark_reflect`. In the
# main table, its cached route would pass for one of the host's own networks, and take that client's replies.
# firewalld's reverse path check has no ports either, so a request or a packet of the next hop that it would drop gets
# the mark.
_PATH_MTU = """\
too_big() {
  [ $proto = tcp ] || for side in original reply; do
    echo "icmpv6 type packet-too-big ct protocol 17 ct $side ip6 daddr $host ct $side proto-dst $ports" \\
      "meta mark set $mark"
  done
}
requests() {
  for packets in "ip6 daddr $host $proto dport $ports" "ip6 saddr $hop"; do
    echo "meta mark & @NO_CLIENT@ == 0 $packets fib saddr . iif oif missing meta mark set $mark"
  done
}
reflect() {
  setting=/proc/sys/net/ipv6/fwmark_reflect
  case @V@:$1 in
  6:*udp*) read -r is_on < $setting; [ "$is_on" != 0 ] || { touch $base.reflect; echo 1 > $setting; };;
  *) [ ! -e $base.reflect ] || { echo 0 > $setting; rm $base.reflect; }
  esac
}
"""
# These reverse a container engine's DNAT of UDP ports. They learn it from the flows that arrive, so they work with any
# engine and take no other container's traffic.
# nft would leave `meta l4proto udp` out of a saved rule set, which it then could not load: hence `udp dport != 0`.
_CONTAINERS = """\
containers() {
  [ $proto = udp ] || return 0
  name=udp$first from="@IP@ saddr . udp sport" options="size 65535; flags dynamic,timeout; timeout 7d;"
  case $part in
  sets) echo "map ${name}_ports { typeof @SOURCE_KEY@ : udp sport; $options }
set $name { typeof $from; $options }";;
  nat) echo "ct status dnat ct original @IP@ daddr $host udp dport != 0 ct original proto-dst $ports" \\
    "update @$name { @IP@ daddr . udp dport } update @${name}_ports { @TARGET_KEY@ : ct original proto-dst }
rt @IP@ nexthop $hop $from @$name snat @IP@ to @NAT_HOST@ : @SOURCE_KEY@ map @${name}_ports";;
  *) for flows in "ct status & confirmed == 0" "$(started)"; do echo "$from @$name $flows meta mark set $mark"; done
  esac
}
"""
# A flush of the table keeps what its sets have learnt. The comment tells it from an outdated copy that a firewall has
# saved. nft 0.9.8 crashes if a file declares the table twice. Only a neighbour's packet can have a TTL of 255.
_TABLE = """\
ruleset() {
  echo "flush table $table
table $table {
set notices { typeof @IP@ saddr . udp sport . udp dport . meta mark; size @SET_SIZE@; flags dynamic,timeout; \
timeout @VALID_S@s; }
chain notices { type filter hook prerouting priority @NOTICES@;
meta l4proto != @PROTOCOL@ accept comment \\"$stamp\\""
  for device in $devices; do for kind in @KINDS@; do
    echo "iifname \\"$device\\" @IP@ daddr $host @IP@ @TTL@ 255 @th,32,32 $((@TAG@ + kind)) meta mark set $kind" \\
      "update @notices { @IP@ saddr . th sport . th dport . meta mark } drop"
  done; done
  echo "}"
  if grep -q '^[tu]' $base.list || nft list chain $table clients >/dev/null 2>&1; then
    if [ "$1" ] && grep -q ^udp $base.list; then
      part=sets; each containers | awk '!seen[$0]++'
      echo "chain published { type nat hook postrouting priority @TWO_WAY@;"; part=nat; each containers; echo "}"
    fi
    echo "chain replies {"; each marks; part=marks; [ -z "$1" ] || each containers
    echo "}
chain own { type route hook output priority @MARKS@; jump replies; }
chain containers { type filter hook prerouting priority @MARKS@; jump replies"
    [ @V@ = 4 ] || { each too_big; [ -z "$1" ] || each requests | awk '!seen[$0]++'; }
    echo "}"
    clients "@OUTBOUND_HOPS@"
  fi
  echo "}"
}
load() {
  nft add table $table
  ruleset containers > $base.nft
  nft -f $base.nft && return
  echo "warning: containers can only reply with this nft or kernel." >&2
  ruleset > $base.nft
  nft -f $base.nft
}
"""
# The kernel merges all reservations into one list, so each address's file records which ports are its own.
_RESERVE = """\
udp_range() { [ $proto = tcp ] || [ $first = $last ] || echo $ports; }
reserve() {
  wanted=$(each udp_range | xargs)
  [ "$wanted" ] || [ -e $base.ports ] || return 0
  touch $base.ports
  list=$(awk -v wanted="$wanted" -v file=$base.ports -v old="$(cat $base.ports)" -v now="$(cat $reserved)" \\
    -v all="$(cat ${base%/*}/bgplb-routes-*.ports | xargs)" -v range="$(cat ${reserved%/*}/ip_local_port_range)" '
    function add(text, set,  runs, ends, i, n, p) {
      for (i = split(text, runs, /[ ,]/); i; i--) {
        n = split(runs[i], ends, "-"); for (p = ends[1] + 0; p <= ends[n] + 0; p++) set[p]++
      }
    }
    function show(set,  p, text) {
      for (p = 1; p <= 65536; p++) if (!set[p] != !set[p - 1]) text = text (set[p] ? "," p : "-" (p - 1))
      return substr(text, 2)
    }
    BEGIN {
      add(wanted, want); add(old, mine); add(all, ours); add(now, taken); split(range, limit)
      for (p in mine) if (ours[p] == 1) taken[p] = 0
      for (p = limit[1] + 0; p <= limit[2] + 0; p++) { left += !taken[p] && !want[p]; shared += want[p] }
      if (left >= 4096) { for (p in want) if (want[p] && (!taken[p] || ours[p])) taken[p] = kept[p] = 1 }
      else if (shared) print "warning: clients on this host will use exposed UDP ports too." | "cat >&2"
      print show(kept) > file; print show(taken)
    }')
  echo "$list" > $reserved || echo "warning: add $wanted to net.ipv4.ip_local_reserved_ports yourself." >&2
  [ "$wanted" ] || rm $base.ports
}
"""
# `merged` keeps a saved port until it is withdrawn or gets another next hop, since silent gateways may come back with
# their clients. A port that is still being named outranks both, in case a gateway acts on outdated pools.
# nft 1.1.3 leaves a set's elements out if the same run lists a chain.
# The list is on disk before the routes can be proven, so that they are back after a power cut.
_LEARN = """\
merged() {
  echo "version 1"
  { cat $base.list; echo "$listing" | tr ',{' '\\n\\n'; } | awk '
    function take(line,  new, old, other) {
      split(line, new)
      for (other in taken) {
        split(other, old)
        if (old[1] == new[1] && old[4] != new[4] && old[2] <= new[3] && new[2] <= old[3]) return
      }
      if (!(line in taken) && count++ < @MAX_PORTS@) { taken[line]; print line }
    }
    /^(tcp|udp) / { saved[$0] }
    $2 == "." && $3 > 0 && $3 <= $5 && $7 ~ /^0x/ {
      kind = substr($7, length($7)) + 0; line = (kind % 2 ? "tcp " : "udp ") $3 " " $5 " " $1
      if (kind > 2) withdrawn[line]; else named[line]
    }
    END {
      for (line in named) if (line in saved) take(line)
      for (line in named) take(line)
      for (line in saved) if (!(line in withdrawn)) take(line)
    }' | sort
}
look() {
  listing=$(exec 2>/dev/null; nft list set $table notices; nft list chain $table notices)
  devices=$({ ip -o address show to $host; ip -@V@ route show match $host; } | awk '
    /^[0-9]+: / { name = $2 } $2 == "dev" && $1 != "default" { name = $3 }
    name && !seen[name]++ { printf "%s ", name }')
}
restore() {
  look; list=$(merged); stamp=$(echo "$list $devices" | cksum); reflect "$list"
  if [ "$stamp" != "$applied" ]; then
    if [ "$list" != "$(cat $base.list)" ]; then
      echo "$list" > $base.new && { sync $base.new; mv $base.new $base.list; } || return
      sync ${base%/*}
    fi
    routes; reserve; applied=$stamp
  fi
  restore_routes
  [ ! -e $base.other ] || ip -@OTHER_V@ -force -batch $base.other 2>/dev/null
  [ ! -e $base.ports ] || cat $reserved $base.ports | grep . | paste -sd, - 2>/dev/null > $reserved
  case $1:$listing in :*"\\"$stamp\\""*) ;; *) ! command -v nft >/dev/null || load; esac
}
run() { while sleep 2 && [ -e $base.sh ]; do restore; done; }
start() { stop; restore; nohup sh $base.sh run >/dev/null 2>&1 & echo $! > $base.pid; }
stop() {
  [ ! -d /run/systemd/system ] || [ ! -e $unit ] || systemctl stop @NAME@.service
  ! { pid=$(cat $base.pid) && grep -q $base.sh /proc/$pid/cmdline; } 2>/dev/null || kill $pid
  rm -f $base.pid
}
"""
# A port that is still exposed gets clients until the gateways' next check. Their replies must not take the home line.
_UNDO = """\
closing() { echo "$proto sport $ports rt @IP@ nexthop @routers @IP@ daddr != { @NOT_ROUTED_SET@ } drop"; }
undo() {
  stop
  [ ! -d /run/systemd/system ] || [ ! -e $unit ] || systemctl disable @NAME@.service
  look; echo > $base.list; list=$(merged); echo "$list" > $base.list; guard=$(each closing); rm $base.list
  routers=$(ip -@V@ route show default | awk '{ for (i = 1; i < NF; i++) if ($i == "via") printf "%s,", $(i + 1) }')
  if [ "$guard" ] || nft list table $table 2>/dev/null | grep -q 'packets [1-9]'; then
    nft -f - <<END
table $table
delete table $table
table $table {
$(clients)
set routers { typeof @IP@ daddr; flags timeout; timeout @CLOSING_S@s; ${routers:+elements = { $routers \\}} }
chain closing { type filter hook postrouting priority @GUARDS@;
$guard
}
}
END
    echo "Until the next boot, the table $table keeps open connections off the home line." >&2
  else
    nft delete table $table 2>/dev/null
  fi
  apply @V@ $base.conf </dev/null; apply @OTHER_V@ $base.other </dev/null; reserve; reflect
  rm -f $unit $base.nft $base.ports.sh $base.sh
}
case $1 in restore|run|start|undo) $1; esac
"""
_BY_VERSION = {
    4: {
        "IP": "ip",
        "TTL": "ttl",
        "HOP_ID": "$(($(echo ${hop#*.*.} | sed 's/\\./ * 256 + /')))",
        "CHECK_SOURCE": "198.18.%d.%d $((n / 256)) $((n % 256))",
        "RETRY_HOP": "",
        "LOCK": "lock",
        "UNBOUND": "rule @UNBOUND_PORTS@ from 0.0.0.0/32 $own $lookup",
        "SOURCE_KEY": "ip saddr . udp sport",
        "TARGET_KEY": "ip daddr . udp dport",
    },
    6: {
        "IP": "ip6",
        "TTL": "hoplimit",
        "HOP_ID": "$((0x0${hop##*:}))",
        "CHECK_SOURCE": "2001:2::%x $n",
        # IPv6 prefers the `unreachable` route to a next hop that has failed to answer, and asks it only once a minute.
        "RETRY_HOP": '; echo "neigh flush to $hop nud failed"',
        "LOCK": "",
        # No IPv6 rule matches just the sockets that have no source yet.
        "UNBOUND": "for net in ::/1 8000::/1; do rule @OTHER_PORTS@ from $net goto $((@PORTS_END@ - ahead)); "
        "done; rule @UNBOUND_PORTS@ $own $lookup",
        # nft 1.0.6 aborts on the update of a map whose key is longer than an IPv6 address.
        "SOURCE_KEY": "udp sport",
        "TARGET_KEY": "udp dport",
    },
}


def file_name(host: str) -> str:
    """Return the name of the host's unit and of its files in /etc, without the suffix."""
    return f"bgplb-routes-{host.replace(':', '-')}"


def program(needed: HostRoutes) -> str:
    """Return the text of /etc/NAME.sh, whose commands are `restore`, `run`, `start` and `undo`."""
    parts = _HEAD, _VARIABLES, _ROUTES, _OVERTAKE, _MARKS, _PATH_MTU, _CONTAINERS, _TABLE, _RESERVE, _LEARN, _UNDO
    return fill("".join(parts), needed)


def fill(template: str, needed: HostRoutes) -> str:
    """Replace each `@NAME@` by its value for this host."""
    values = _values(needed)

    def filled(text: str) -> str:
        return re.sub("@([A-Z_]+)@", lambda name: filled(str(values[name[1]])), text)

    return filled(template)


def _values(needed: HostRoutes) -> dict[str, object]:
    host, version = needed.host, ip_address(needed.host).version
    return {
        **_BY_VERSION[version],
        **dict(zip(_PORT_RULES, RulePriority.ROUTED_PORTS, strict=True)),
        "LOCAL_REPLIES": RulePriority.ROUTED_HOST[0],
        "REPLIES": RulePriority.ROUTED_HOST[1],
        "NOT_CONFINED": RulePriority.CONFINED_HOST[0],
        "FALLBACK": RulePriority.ROUTED_HOST_FALLBACK,
        "NEVER_PASSED": _NEVER_PASSED,
        "SOME_CLIENT": ip_network(CHECK_SOURCES[version])[0],
        "OWN_ROUTES": OWN_ROUTES,
        "FIRST_TABLE": RouteTable.ROUTED_HOST[0],
        "MARK": hex(Mark.ROUTED_HOST),
        "OWN_CONNECTION": hex(Mark.OWN_CONNECTION),
        "CLIENT": hex(Mark.TUNNEL_CLIENT),
        "NO_CLIENT": hex(~Mark.TUNNEL_CLIENT & 0xFFFF_FFFF),
        "NOTICES": Priority.PORT_NOTICES,
        "MARKS": Priority.ROUTED_HOST,
        "GUARDS": Priority.GUARDS,
        "TWO_WAY": Snat.TWO_WAY,
        "PROTOCOL": IP_PROTOCOL,
        "TAG": hex(TAG),
        "KINDS": _words(KINDS.values()),
        "VALID_S": VALID_S,
        "CLOSING_S": _CLOSING_S,
        "MAX_PORTS": MAX_PORTS,
        "SET_SIZE": 4 * MAX_PORTS,
        "V": version,
        "OTHER_V": 10 - version,
        "CHECK_SOURCES": CHECK_SOURCES[version],
        "NEXT_HOPS": re.sub(r"(0\.0\.0|:)/\d+", "*", NEXT_HOPS[version]),
        "NOT_ROUTED": _words(not_routed(version)),
        "NOT_ROUTED_SET": ", ".join(not_routed(version)),
        "HOST": host,
        "NAT_HOST": f"[{host}]" if version == 6 else host,
        "NAME": file_name(host),
        "TABLE": ROUTED_HOST_NFT_PREFIX + re.sub("[:.]", "_", host),
        "MTU": needed.mtu,
        "EXCLUDED": _words(needed.excluded),
        "OUTBOUND_HOPS": _words(needed.outbound_hops),
        "OUTBOUND": "".join(
            (
                *(f"\n  hop {hop}; hop_table" for hop in needed.outbound_hops),
                *(f'\n  echo "{command}"' for command in needed.outbound),
            )
        ),
    }


def _words(items: Iterable[object]) -> str:
    return " ".join(map(str, items))

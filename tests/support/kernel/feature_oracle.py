"""Compares bgplb's trials with what iproute2 achieves on the running kernel. Also a program for guest kernels.

python -m tests.support.kernel.feature_oracle RECORD.json
"""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

from dataplane import kernel_needs
from dataplane.nft.features import FEATURES

_LINK = "ip link add x0 type veth peer x1 && ip link set x0 up"
_ROUTE = f"{_LINK} && ip route add 2001:db8::1 dev x0 encap"
_VRF = "ip link add x2 type vrf table 7"
COMMANDS = {
    kernel_needs.WIREGUARD: "ip link add x0 type wireguard",
    kernel_needs.TUN: "ip tuntap add x0 mode tun",
    kernel_needs.VETH: _LINK,
    kernel_needs.DUMMY: "ip link add x0 type dummy",
    kernel_needs.VRF: _VRF,
    kernel_needs.RULES: "ip -4 rule add fwmark 1 table 7",
    kernel_needs.IPV6_RULES: "ip -6 rule add fwmark 1 table 7",
    kernel_needs.SRV6: f"{_ROUTE} seg6 mode encap segs 2001:db8::2",
    kernel_needs.REDUCED_SRV6: f"{_ROUTE} seg6 mode encap.red segs 2001:db8::2",
    kernel_needs.VRF_DECAPSULATION: (
        f"{_VRF} && echo 1 >/proc/sys/net/vrf/strict_mode && {_ROUTE} seg6local action End.DT46 vrftable 7"
    ),
    kernel_needs.LWTUNNEL_HOOKS: "test -e /proc/sys/net/netfilter/nf_hooks_lwtunnel",
}
_STATE = "ip -o link; ip rule; ip -6 rule; nft list tables; cat /proc/sys/net/*/{strict_mode,*_lwtunnel}"


def _run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def missing_features():
    """Return the names of the missing features, after checking that the trials are right and change nothing."""
    before = _run("bash", "-c", _STATE).stdout
    outcome = asyncio.run(kernel_needs.try_features([*COMMANDS, kernel_needs.CT_NETLINK, *FEATURES]))
    assert _run("bash", "-c", _STATE).stdout == before
    for feature, command in COMMANDS.items():
        done = _run("unshare", "--net", "sh", "-c", command)
        alone = asyncio.run(kernel_needs.try_features([feature]))
        failed = feature in alone.missing or feature in alone.untried
        assert failed == bool(done.returncode), f"{feature.name}: {alone.untried.get(feature)}: {done.stderr}"
    assert outcome.missing or not outcome.untried, outcome
    return sorted({each.name for each in outcome.missing.values()})


if __name__ == "__main__":
    Path(sys.argv[1]).write_text(json.dumps(missing_features()))

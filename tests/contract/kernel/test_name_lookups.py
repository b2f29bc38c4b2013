"""What the C library's resolver makes of a DNS server's answers. Each lookup has a private network and /etc files."""

import asyncio
import json
import socket
import subprocess
import sys
import threading

import dns.message
import dns.rcode
import dns.rrset
import pytest

from dataplane.wireguard.resolver import addresses_of, is_not_found

pytestmark = pytest.mark.root

FILES = {
    "resolv.conf": "search lan\nnameserver 127.0.0.1\noptions timeout:1 attempts:1\n",
    "hosts": "192.168.1.30 printer\n",
}
RECORDS = {"nas.lan.": {"A": "192.168.1.20", "AAAA": "fd00::20"}, "old_nas.lan.": {"A": "192.168.1.21"}}
FAILURES = {"failing": dns.rcode.SERVFAIL, "refused": dns.rcode.REFUSED}
EXPECTED = {
    "nas.lan 4": ["192.168.1.20"],
    "nas.lan. 6": ["fd00::20"],
    "old_nas 4": ["192.168.1.21"],
    "printer 4": ["192.168.1.30"],
    "old_nas.lan 6": "not found",
    "gone.lan 4": "not found",
    "failing.lan 4": "no answer",
    "refused.lan 6": "no answer",
    "silent.lan. 4": "no answer",
    "gone.lan 6": "not found",
}


def look_up(folder, sources, **replaced):
    files = FILES | {"nsswitch.conf": f"hosts: {sources}\n"} | replaced
    for name, text in files.items():
        (folder / name).write_text(text)
    script = f'ip link set lo up; for f in {" ".join(files)}; do mount --bind "$0/$f" /etc/$f; done; exec "$@"'
    command = ["unshare", "--mount", "--net", "sh", "-ec", script, str(folder), sys.executable, __file__]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, timeout=60, check=True).stdout)


@pytest.mark.parametrize("sources", ["files dns", "dns files"])
def test_a_missing_name_is_told_from_a_failure_of_dns(tmp_path, sources):
    """After `dns`, `files` says "not found" as RHEL's `myhostname` does, and needs no module."""
    assert look_up(tmp_path, sources) == EXPECTED


@pytest.mark.parametrize(
    ("sources", "result"), [("dns files", "no answer"), ("files [NOTFOUND=return] dns", "not found")]
)
def test_a_stopped_dns_server_counts_only_if_it_is_asked(tmp_path, sources, result):
    """mDNS ends the search for a `.local` name in the same way."""
    found = look_up(tmp_path, sources, **{"resolv.conf": "nameserver 127.0.0.2\n"})
    assert found == dict.fromkeys(EXPECTED, result) | {"printer 4": ["192.168.1.30"]}


def serve(server):
    while True:
        data, client = server.recvfrom(512)
        reply = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
        name, kind = str(reply.question[0].name), reply.question[0].rdtype.name
        if name not in RECORDS:
            reply.set_rcode(FAILURES.get(name.partition(".")[0], dns.rcode.NXDOMAIN))
        elif kind in RECORDS[name]:
            reply.answer.append(dns.rrset.from_text(name, 0, "IN", kind, RECORDS[name][kind]))
        if not name.startswith("silent"):
            server.sendto(reply.to_wire(), client)


def result(name, version):
    try:
        return asyncio.run(addresses_of(name, int(version)))
    except OSError as error:
        return "not found" if is_not_found(error) else "no answer"


if __name__ == "__main__":
    listener = socket.socket(type=socket.SOCK_DGRAM)
    listener.bind(("127.0.0.1", 53))
    threading.Thread(target=serve, args=(listener,), daemon=True).start()
    print(json.dumps({question: result(*question.split()) for question in EXPECTED}))

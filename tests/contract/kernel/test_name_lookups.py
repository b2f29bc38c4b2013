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

from dataplane.wireguard._lookup_errors import is_not_found
from dataplane.wireguard.resolver import addresses_of

pytestmark = pytest.mark.root

FILES = {
    "resolv.conf": "search lan\nnameserver 127.0.0.1\noptions timeout:1 attempts:1\n",
    "nsswitch.conf": "hosts: files dns\n",
    "hosts": "192.168.1.30 printer\n",
}
RECORDS = {"nas.lan.": {"A": "192.168.1.20", "AAAA": "fd00::20"}, "old_nas.lan.": {"A": "192.168.1.21"}}
EXPECTED = {
    "nas.lan 4": ["192.168.1.20"],
    "nas.lan. 6": ["fd00::20"],
    "old_nas 4": ["192.168.1.21"],
    "printer 4": ["192.168.1.30"],
    "old_nas.lan 6": "not found",
    "gone.lan 4": "not found",
    "failing.lan 4": "no answer",
    "silent.lan. 4": "no answer",
}


def test_a_missing_name_is_told_from_a_failure_of_dns(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    script = f'ip link set lo up; for f in {" ".join(FILES)}; do mount --bind "$0/$f" /etc/$f; done; exec "$@"'
    command = ["unshare", "--mount", "--net", "sh", "-ec", script, str(tmp_path), sys.executable, __file__]
    assert json.loads(subprocess.run(command, stdout=subprocess.PIPE, timeout=60, check=True).stdout) == EXPECTED


def serve(server):
    while True:
        data, client = server.recvfrom(512)
        reply = dns.message.make_response(dns.message.from_wire(data), recursion_available=True)
        name, kind = str(reply.question[0].name), reply.question[0].rdtype.name
        if name not in RECORDS:
            reply.set_rcode(dns.rcode.SERVFAIL if name.startswith("failing") else dns.rcode.NXDOMAIN)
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

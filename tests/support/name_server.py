"""Knot DNS as the primary name server of example.net, on loopback or in a network namespace of the test."""

import shutil
import subprocess
from pathlib import Path

from tests.support.etcd.cluster import free_ports
from tests.support.pinned import unavailable
from tests.support.waiting import until

ZONE, NAME = "example.net", "www.example.net"
SECRET = "b25seS1mb3ItdGVzdHMtb25seS1mb3ItdGVzdHMtMDE="
KEY_FILE = f'key "bgplb" {{\n\talgorithm hmac-sha256;\n\tsecret "{SECRET}";\n}};\n'
CONFIGURATION = """
server:
  rundir: {folder}
  listen: {address}@{port}
  udp-workers: 1
  tcp-workers: 1
  background-workers: 1
database:
  storage: {folder}
key:
  - id: bgplb
    algorithm: hmac-sha256
    secret: {secret}
acl:
  - id: bgplb
    key: bgplb
    action: update
    update-type: [A, AAAA]
    update-owner: name
    update-owner-match: equal
    update-owner-name: [www, "*", example.net.]
zone:
  - domain: example.net
    storage: {folder}
    acl: bgplb
"""


class Knot:
    """A context manager. `pid` selects that process's network namespace, and port 53.

    The key in KEY_FILE may change the addresses of NAME, of the zone's apex and of its wildcard.
    """

    def __init__(self, folder: Path, address: str = "127.0.0.1", pid: int | None = None) -> None:
        if not shutil.which("knotd"):
            unavailable("knotd is not installed: make setup")
        self.folder, self.address, self.port = folder / "knot", address, 53 if pid else free_ports(1)[0]
        self._enter = ["nsenter", f"--target={pid}", "--net"] if pid else []
        self.folder.mkdir()
        text = CONFIGURATION.format(folder=self.folder, address=address, port=self.port, secret=SECRET)
        (self.folder / "knot.conf").write_text(text)
        (self.folder / f"{ZONE}.zone").write_text("@ 30 SOA ns admin 1 60 60 600 30\n@ 30 NS ns\nns 30 A 192.0.2.53\n")

    def __enter__(self) -> Knot:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def start(self) -> None:
        with (self.folder / "log").open("ab") as log:
            command = [*self._enter, "knotd", "-c", "knot.conf", "-s", "knot.sock"]
            self._process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)
        try:
            until(lambda: "SOA" in self._control("zone-read", ZONE, check=False), "the name server", 30)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def _control(self, *words: str, check: bool = True) -> str:
        command = ["knotc", "-s", "knot.sock", *words]
        return subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=check).stdout

    def ttls(self, name: str = NAME) -> dict[str, int]:
        """Return the TTL of each address record of `name`."""
        rows = (line.split()[1:5] for line in self._control("zone-read", ZONE).splitlines())
        return {data: int(ttl) for owner, ttl, kind, data in rows if owner == f"{name}." and kind in ("A", "AAAA")}

    def addresses(self, name: str = NAME) -> set[str]:
        return set(self.ttls(name))

    def serial(self) -> int:
        """Return the zone's serial, which every change raises."""
        return int(self._control("zone-read", ZONE, "@", "SOA").split()[-5])

    def edit(self, *changes: str) -> None:
        """Change the zone as its administrator: `set www 30 A 192.0.2.1`, or `unset www A 192.0.2.1`."""
        for verb, *words in map(str.split, ("begin", *changes, "commit")):
            self._control(f"zone-{verb}", ZONE, *words)

    def command(self, name: str = NAME) -> str:
        """Return the shell command that makes a server keep the records of `name` here."""
        options = f"--server {self.address} --port {self.port} --key-file -"
        return f"echo hmac-sha256:bgplb:{SECRET} | bgplb dns set {name} {options}"

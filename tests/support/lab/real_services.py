"""Starts Debian's own sshd, MariaDB and nginx on the home lab's LAN host."""

import os
import subprocess
import sys
from pathlib import Path

from bgplb_lab.home import ADDRESSES, PUBLIC, SERVICE_HOST
from bgplb_lab.topology import Service

from tests.support.unpacked import Unpacked

GATEWAYS = ("gw-a", "gw-b")
GET = "import sys, urllib.request as u; print(u.build_opener(u.ProxyHandler({})).open(sys.argv[1], timeout=9).read())"


def own_etc_file(lab, name, text):
    lab.run_on(SERVICE_HOST, "sh", "-ec", 'test -L "$1"; rm "$1"; printf %s "$2" >"$1"', "sh", f"/etc/{name}", text)


def start_sshd(lab, debian: Unpacked, folder: Path):
    """Start the server; return a command that logs in and prints "works". So do the next two."""
    subprocess.run([debian.program("usr/bin/ssh-keygen"), "-qN", "", "-ted25519", "-f", folder / "key"], check=True)
    own_etc_file(lab, "passwd", "root:*:0:0::/root:/bin/sh\nsshd:*:105:65534::/run/sshd:/usr/sbin/nologin\n")
    lab.run_on(SERVICE_HOST, "mkdir", "-p", "/run/sshd")
    settings = {"HostKey": folder / "key", "AuthorizedKeysFile": folder / "key.pub", "StrictModes": "no"}
    settings |= {f"Sshd{x.name[5:].title()}Path": x for x in debian.root.glob("usr/lib/openssh/sshd-*")}
    argv = debian.program("usr/sbin/sshd"), "-Df", os.devnull, "-E", str(folder / "sshd.log")
    lab.start(SERVICE_HOST, Service("sshd", (*argv, *(f"-o{key}={value}" for key, value in settings.items()))))
    options = "-oStrictHostKeyChecking=no", f"-oUserKnownHostsFile={os.devnull}", "-oBatchMode=yes", "-F", os.devnull
    return debian.program("usr/bin/ssh"), *options, "-i", str(folder / "key"), f"root@{PUBLIC}", "echo", "works"


def start_mariadb(lab, debian: Unpacked, folder: Path):
    """It counts errors only of clients whose address has a name. The limit is a tenth of the default."""
    own_etc_file(lab, "hosts", "".join(f"{ADDRESSES[name]} {name}\n" for name in GATEWAYS))
    (folder / "init.sql").write_text("create user app identified by 'example';\n")
    own = "--no-defaults", f"--basedir={debian.root}/usr", f"--datadir={folder}/db", "--user=root"
    own += ("--innodb-log-file-size=4M",)
    install = debian.program("usr/bin/mariadb-install-db"), *own, "--force", "--skip-test-db"
    subprocess.run(install, check=True, capture_output=True, timeout=200)
    more = f"--init-file={folder}/init.sql", f"--log-error={folder}/mariadb.log", "--max-connect-errors=10"
    argv = debian.program("usr/sbin/mariadbd"), *own, "--socket=/run/mariadb.sock", *more
    lab.start(SERVICE_HOST, Service("mariadb", argv))
    client = debian.program("usr/bin/mariadb"), "--no-defaults", "--connect-timeout=9"
    return *client, f"-h{PUBLIC}", "-uapp", "-pexample", "-Ne", "select 'works'"


def start_nginx(lab, debian: Unpacked, folder: Path):
    paths = " ".join(f"{x}_temp_path {folder}/{x};" for x in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(
        f"daemon off; master_process off; user root; pid {folder}/nginx.pid; error_log {folder}/nginx.log info;"
        f"events {{}} http {{ {paths} access_log {folder}/access.log; "
        "server { listen 80; listen [::]:80; return 200 works; } }"
    )
    argv = debian.program("usr/sbin/nginx"), "-e", str(folder / "nginx.log"), "-c", str(folder / "nginx.conf")
    lab.start(SERVICE_HOST, Service("nginx", argv))
    return sys.executable, "-I", "-c", GET, f"http://{PUBLIC}/"

"""`--host` through a real ssh and sshd, on the loopback of the test's own namespaces. The laptop's user is not root."""

import json
import os
import pty
import select
import shlex
import subprocess
import sys
import tarfile
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.contract.daemons.bash import tab_in_bash
from tests.support.daemons.box import REPOSITORY, Box, need
from tests.support.daemons.orchestrators import edge_gateway, write_manifests
from tests.support.unpacked import Unpacked
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.root]

PYTHON, PACKAGES = os.path.realpath(sys.executable), str(Path(pytest.__file__).parents[1])
HOME = "/run/laptop/site"
PASSWORD = "only-for-this-test"
PREPARE = """
overlay() {
  mkdir -p /run/up$1 /run/work$1
  mount -t overlay -o lowerdir=$1,upperdir=/run/up$1,workdir=/run/work$1 none $1
}
overlay /etc; overlay /usr; overlay /var/log; mount -t tmpfs none /dev/shm
tar -C "$1" -c --exclude=./usr/share . | tar -C / -x --keep-directory-symlink --skip-old-files ./etc ./usr
ldconfig
"$2" -m venv --without-pip /run/venv; mkdir /run/source /run/packages  # the checkout may be in root's home
mount --bind "$5" /run/source; mount --bind "$4" /run/packages
printf '/run/source\\n/run/packages\\n' > "$(echo /run/venv/lib/*/site-packages)/bgplb.pth"
printf '#!/run/venv/bin/python -I\\nfrom orchestrator.cli.main import main\\nmain()\\n' > /run/bgplb-command
install /run/bgplb-command /usr/bin/bgplb
mkdir -p /run/sshd /run/laptop/site /etc/bgplb; ssh-keygen -qN '' -t ed25519 -f /run/host-key
id sshd || useradd --system --no-log-init sshd
for user in me admin careful; do useradd --no-log-init -d /run/laptop -s /bin/sh -p '*' $user; done
echo "careful:$3" | chpasswd
printf 'admin ALL=NOPASSWD: /usr/bin/bgplb\\ncareful ALL=ALL\\nDefaults !fqdn\\n' > /etc/sudoers
ssh-keygen -qN '' -t ed25519 -f /run/laptop/key; cp /run/laptop/key.pub /run/authorized
mkdir /run/laptop/.ssh; echo "127.0.0.1 $(cat /run/host-key.pub)" > /run/laptop/.ssh/known_hosts
cat > /run/laptop/.ssh/config <<END
Host vps closed tunnel shared
  HostName 127.0.0.1
  User root
  IdentityFile ~/key
  RemoteCommand tmux
Host closed
  Port 9
Host tunnel
  SessionType none
  StdinNull yes
  ForkAfterAuthentication yes
  PermitLocalCommand yes
  LocalCommand echo connected
Host shared
  ControlMaster auto
  ControlPath ~/control
  ControlPersist 3
END
mkdir /run/chatty; echo 'echo Welcome; printf back' > /run/chatty/.bashrc
useradd --no-log-init -d /run/chatty -s /bin/bash -p '*' chatty; echo 'chatty ALL=NOPASSWD: ALL' >> /etc/sudoers
useradd --no-log-init -d /run/chatty -s /bin/true -p '*' barred
chown -R me /run/laptop; chmod 700 /run/laptop/site
"""
SSHD = "-De -f/dev/null -h/run/host-key -oListenAddress=127.0.0.1 -oAuthorizedKeysFile=/run/authorized -oStrictModes=no"


class Hosts(Box):
    """The server and the laptop in one. The laptop sees neither /etc/bgplb nor the server's sockets."""

    def prepare(self):
        debian = Unpacked(self.folder / "debian", "openssh-server", "openssh-client", "sudo")
        self.run("sh", "-ec", PREPARE, "sh", str(debian.root), PYTHON, PASSWORD, PACKAGES, str(REPOSITORY))
        self.run("bgplb", "--version")
        self.sshd = self.start("/usr/sbin/sshd", *SSHD.split(), name="sshd")
        self.start("etcd", f"--data-dir={self.folder}/etcd", name="etcd")
        config = self.config("orchestrator", manifests=write_manifests(self.folder, [edge_gateway()]))
        self.run("install", "-m600", str(config), "/etc/bgplb/orchestrator.yaml")
        self.bgplb("orchestrator", config)
        self.wait(lambda: '"since"' in self.run("bgplb", "status", "-o", "json", check=False).stdout, "a leader")

    def on_laptop(self, script):
        hide = f"mount -t tmpfs none /etc/bgplb; mount -t tmpfs none /run/bgplb; cd {HOME}"
        user = f"setpriv --reuid=me --regid=me --clear-groups --reset-env bash -c {shlex.quote(script)}"
        return "unshare", "--mount", "sh", "-ec", f"{hide}; exec {user}"

    def type(self, script, code=0):
        done = self.run(*self.on_laptop(script), check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done

    def on_terminal(self, script, answers):
        """Run a command, type each answer once its prompt is shown, and return the exit code and the screen."""
        ours, theirs = pty.openpty()
        command = self._inside(("setsid", "--ctty", "--wait", *self.on_laptop(script)))
        with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs) as process:
            screen, deadline = "", time.monotonic() + 60
            while time.monotonic() < deadline:
                if select.select([ours], [], [], 0.2)[0]:
                    screen += os.read(ours, 4096).decode()
                elif process.poll() is not None:
                    break
                for prompt in [each for each in answers if each in screen]:
                    os.write(ours, answers.pop(prompt).encode())
            process.kill()
        os.close(ours)
        os.close(theirs)
        return process.returncode, screen

    def logins(self):
        return self.sshd.log.read_text().count("Accepted publickey")

    def commands(self):
        """The processes that serve a command in this box."""
        found = subprocess.run(["pgrep", "-f", "bgplb remote (run|files)"], capture_output=True, text=True).stdout
        return [pid for pid in found.split() if os.path.realpath(f"/proc/{pid}/ns/net").endswith(str(self.network))]

    def assert_clean(self):
        until(lambda: not self.commands() and not self.run("ls", "/dev/shm").stdout, "nothing is left", 20, 0.2)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    need("etcd", "setpriv", "pgrep")
    if not all(folder.stat().st_mode & 0o001 for folder in Path(PYTHON).parents):
        pytest.skip("needs a Python that other users may run")
    with closing(Hosts(tmp_path_factory.mktemp("ssh"))) as made:
        made.prepare()
        yield made


def test_output_and_exit_codes_are_the_commands_own(hosts):
    assert "--host SERVER" in hosts.type("bgplb status", 3).stderr
    for words in ("status -o json", "status nonsense", "leader handover"):
        there = hosts.run("bgplb", *words.split(), check=False)
        here = hosts.type(f"bgplb --host vps {words}", there.returncode)
        assert (here.stderr, here.stdout[:20]) == (there.stderr, there.stdout[:20])
        assert there.returncode in (1, 4, 6)
    assert "ssh connection to closed failed" in hosts.type("bgplb status --host=closed", 5).stderr


@pytest.mark.parametrize(("host", "noise"), [("chatty@vps", "Welcome\nback"), ("tunnel", "connected"), ("shared", "")])
def test_neither_login_scripts_nor_ssh_settings_change_the_result(hosts, host, noise):
    bgplb = f"timeout 30 bgplb --host {host}"
    done = hosts.type(f"{bgplb} export")
    assert done.stdout == hosts.run("bgplb", "export").stdout and noise in done.stderr
    piped = f"echo 'services: [{{ports: 22, to: gateway}}]' | {bgplb} apply -f - --dry-run -o json"
    assert [each["name"] for each in json.loads(hosts.type(piped).stdout)["changes"]] == ["22/tcp"]
    hosts.type(f"{bgplb} status nonsense", 4)


def test_a_login_that_runs_no_command_is_no_success(hosts):
    assert "has not started bgplb" in hosts.type("bgplb --host barred@vps gateway drain gw-a", 8).stderr


def test_output_that_cannot_be_written_ends_the_command(hosts):
    assert "No space left" in hosts.type("bgplb --host vps export > /dev/full", 1).stderr
    assert hosts.type("bgplb --host vps export | true").stderr == ""
    hosts.assert_clean()


def test_a_users_text_arrives_as_typed_and_a_loops_input_stays_unread(hosts):
    reason = 'it\'s $(id); "*" é'
    script = f"echo next | (BGPLB_HOST=vps bgplb gateway drain gw-a --no-wait --reason {shlex.quote(reason)}; cat)"
    assert hosts.type(script).stdout.endswith("next\n")
    dump = json.loads(hosts.type("bgplb fsm dump --history 1 -o json --host vps").stdout)
    assert dump["orders"][0]["reason"] == reason


@pytest.mark.parametrize("argument", ["bad.yaml", "../site/bad.yaml", f"{HOME}/bad.yaml", "."])
def test_a_local_file_is_read_and_named_in_errors(hosts, argument):
    before = hosts.logins()
    done = hosts.type(f"echo 'kind: [' > bad.yaml; bgplb --host vps manifests check {argument}", 3)
    assert "bad.yaml" in done.stderr and "/dev/shm" not in done.stderr and "cannot be read" not in done.stderr
    assert hosts.logins() == before + 1
    hosts.assert_clean()


def test_a_path_never_means_the_servers_file(hosts):
    done = hosts.type("bgplb --host vps manifests check /etc/bgplb/orchestrator.yaml", 3)
    assert "No such file" in done.stderr


@pytest.mark.parametrize(
    ("option", "network"),
    [
        ("--allow-file 'my list.txt'", "198.51.100.0/24"),
        ("--allow-file <(echo 192.0.2.0/25)", "192.0.2.0/25"),
        ("--allow-file - <<< 192.0.2.128/25", "192.0.2.128/25"),
    ],
)
def test_expose_takes_a_local_list(hosts, option, network):
    expose = "bgplb --host admin@vps expose 443/tcp --to gateway --dry-run --deny-file none"
    assert network in hosts.type(f"echo 198.51.100.0/24 > 'my list.txt'; {expose} {option}").stdout


def test_a_file_that_root_writes_comes_back(hosts):
    hosts.type("bgplb --host admin@vps doctor --bundle case.tar.gz; test -O case.tar.gz")
    with tarfile.open(f"/proc/{hosts._holder.pid}/root{HOME}/case.tar.gz") as bundle:
        assert bundle.getnames()
    assert hosts.type("stat -c %a case.tar.gz").stdout == "600\n"
    assert "must be a plain file" in hosts.type("bgplb --host vps backup /etc/backup.tar.gz", 3).stderr
    hosts.assert_clean()


def test_sudo_asks_on_a_terminal_and_is_explained_without_one(hosts):
    command = "echo 'kind: [' > bad.yaml; bgplb --host careful@vps manifests check bad.yaml"
    assert "sudo does not run" in hosts.type(command, 8).stderr
    code, screen = hosts.on_terminal(command, {"password for careful": f"{PASSWORD}\n"})
    assert (code, "bad.yaml" in screen, PASSWORD in screen) == (3, True, False), screen


def test_the_command_ends_with_its_client(hosts):
    assert hosts.on_terminal("bgplb --host vps status --watch", {"orchestrators": "\x03"})[0] == 0
    client = hosts.start(*hosts.on_laptop("bgplb --host admin@vps status --watch"), name="client")
    until(lambda: client.log.read_text(), "the first line", 60, 0.2)
    assert hosts.commands()
    assert client.terminate()[0] == 143
    hosts.assert_clean()


@pytest.mark.parametrize("option", ["--host vps", "--host=root@vps", "--host ssh://root@vps:22"])
def test_completion_offers_the_servers_names(hosts, option):
    assert hosts.type(tab_in_bash(f"bgplb {option} gateway drain ")).stdout.split() == ["gw-a", "gw-b"]


@pytest.mark.parametrize("argument", ["site/services.yaml", f"{HOME}/site/services.yaml", "- < site/services.yaml"])
def test_apply_takes_a_local_file_with_its_lists(hosts, argument):
    services = "services: [{ports: 22, to: gateway, allow-file: office.txt}]"
    lists = "echo 198.51.100.0/24 | tee office.txt > site/office.txt"
    files = f"mkdir -p site; echo '{services}' > site/services.yaml; {lists}"
    result = json.loads(hosts.type(f"{files}; bgplb --host admin@vps apply --dry-run -o json -f {argument}").stdout)
    assert result["changed"] and "office" in json.dumps(result)


def test_a_list_above_a_linked_folder_is_the_one_that_a_local_run_reads(hosts):
    files = """
    mkdir -p real/site; ln -s real/site linked
    echo 'services: [{ports: 22, to: gateway, allow-file: ../office.txt}]' > linked/services.yaml
    echo 198.51.100.0/24 > real/office.txt; echo 'another file' > office.txt
    """
    for path in ("linked/services.yaml", "linked/../site/services.yaml"):
        assert "office-" in hosts.type(f"{files}bgplb --host vps apply --dry-run -f {path}").stdout
        files = ""

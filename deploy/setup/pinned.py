"""Download or build, and cache, the pinned programs that the tests need, and those that we ship.

    python3 deploy/setup/pinned.py [--no-build | --wait NAME... | --cached NAME]

Prepares all of them, or with `--no-build` those that only need a download. A failure is reported, and is fatal under
CI=true (exit code 8). `--wait` prepares the named ones and prints their paths, or fails. `--cached` prepares nothing,
and prints the path only if it exists.

They come from conda-forge packages (verified by hash), Debian packages, or Go sources pinned by `go.sum`. They are
stored in the user's cache, which `make clean` leaves alone.
"""

from __future__ import annotations

import argparse
import fcntl
import hashlib
import json
import lzma
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent))

from debian_archive import CODENAMES, HOST_ARCH, DebianArchive, copy_trusted_keys, debian_mirror, unpacked_command
from environment import VENV
from packages import NEEDED_FOR_KERNEL, NEEDED_FOR_OLD_KERNEL, install_packages, missing_packages
from steps import SetupError, run_logged, say

HERE = Path(__file__).resolve().parent
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "bgplb"
LOG = CACHE / "pinned.log"


@dataclass(frozen=True)
class Program:
    """A program or data file whose version is pinned by the files in `folder`.

    `module`: its package or Go module name in those files. `main`: the Go package to build, or the file's path within
    the module or package. A directory's path ends with a slash.
    """

    name: str
    folder: str
    module: str
    main: str = "."
    arch: str = field(default=HOST_ARCH, repr=False)

    @property
    def pins(self) -> bytes:
        """Return the contents of the files that pin the program, plus its fields. Their hash is the cache key."""
        files = sorted((HERE / self.folder).iterdir())
        return b"".join(path.read_bytes() for path in files) + repr(self).encode()

    @property
    def patches(self) -> list[Path]:
        """The patches of `module`, in order. Each begins with its description."""
        return sorted((HERE / self.folder).glob("*.patch"))

    @property
    def version(self) -> str:
        """The version that is pinned, without a `v` in front."""
        return re.findall(rf"{re.escape(self.module)} v?([\d.]+)", self.pins.decode())[0]

    @property
    def path(self) -> Path:
        """The path in the cache, which changes with the version and the pinned inputs."""
        foreign = "" if self.arch == HOST_ARCH else f"-{self.arch}"
        return CACHE / f"{self.name}-{self.version}-{hashlib.sha256(self.pins).hexdigest()[:12]}{foreign}"


METALLB = "go.universe.tf/metallb"
WIREGUARD = "golang.zx2c4.com/wireguard"
PROGRAMS = {
    program.name: program
    for program in (
        Program("kubectl", "packages", "kubernetes-client", "bin/kubectl"),
        Program("helm", "packages", "kubernetes-helm", "bin/helm"),
        Program("kube-apiserver", "packages", "kubernetes-server", "bin/kube-apiserver"),
        Program("kube-controller-manager", "packages", "kubernetes-server", "bin/kube-controller-manager"),
        Program("kube-proxy", "packages", "kubernetes-node", "bin/kube-proxy"),
        Program("kube-scheduler", "packages", "kubernetes-server", "bin/kube-scheduler"),
        Program("kubelet", "packages", "kubernetes-node", "bin/kubelet"),
        Program("python-amd64", "python", "python-amd64"),
        Program("python-arm64", "python", "python-arm64"),
        Program("container-runtime", "runtime", "containerd"),
        Program("nft11", "nft-11", "nftables", "usr/sbin/nft"),
        Program("nft12", "nft-12", "nftables", "usr/sbin/nft"),
        Program("nft13", "nft-13", "nftables", "usr/sbin/nft"),
        Program("grype", "grype", "grype", "bin/grype"),
        Program("promtool", "prometheus", "prometheus", "usr/bin/promtool"),
        Program("prometheus", "prometheus", "prometheus", "usr/bin/prometheus"),
        Program("wireguard-go", "wireguard-go", WIREGUARD, WIREGUARD),
        Program("etcd", "etcd", "go.etcd.io/etcd/server/v3"),
        Program("etcd35", "etcd-3.5", "go.etcd.io/etcd/server/v3"),
        Program("lab-kernel", "kernel", "linux-source"),
        Program("old-kernel", "old-kernel", "linux-image"),
        Program("debian", "debian", "debian"),
        Program("debian11", "debian-11", "debian"),
        Program("debian13", "debian-13", "debian"),
        Program("metallb-controller", "metallb", METALLB, f"{METALLB}/controller"),
        Program("metallb-manifest", "metallb", METALLB, "config/manifests/metallb-native.yaml"),
        Program("metallb-chart", "metallb", METALLB, "charts/metallb/"),
    )
}
"""All pinned programs, in the order in which tests need them."""
ON_DEMAND = ("debian11", "debian13", "etcd", "grype", "nft11", "old-kernel", "python-amd64", "python-arm64")
"""Programs that are prepared only when named, because CI does not need them or a build asks for them."""
SHIPPED = ("wireguard-go", "etcd35")
BOOT_MODULES = ("virtio_pci", "9pnet_virtio", "9p", "overlay")
"""What the old kernel needs to mount its root. All other modules load on demand."""


def find_go() -> str | None:
    """Find `go` on the PATH or in its default installation directory."""
    return shutil.which("go") or shutil.which("go", path="/usr/local/go/bin")


def build_go_program(program: Program, go: str, folder: Path) -> Path:
    """Build a Go program in `folder` and return its path."""
    # Build from a copy, since the checkout may change during the build.
    source, made = folder / "source", folder / program.name
    shutil.copytree(HERE / program.folder, source)
    options = ["-mod=readonly", "-trimpath", "-ldflags", "-s -w", "-o", str(made)]
    command = [*_go_command(program, go, folder), "build", "-C", str(source), *options, program.main]
    run_logged(command, LOG, f"cannot build {program.name} {program.version}")
    return made


def bootstrap_go(go: str, folder: Path) -> str:
    """Return `go` if it can fetch the toolchain that a go.mod names, as Go 1.21 can. Otherwise unpack Debian 13's."""
    if go and subprocess.run([go, "env", "GOTOOLCHAIN"], capture_output=True, check=False).stdout.strip():
        return go
    DebianArchive("13", CACHE, folder, LOG).unpack(["golang-go"], folder / "go")
    return str(next((folder / "go").glob("usr/lib/go-*/bin/go")))


def _go_command(program: Program, go: str, folder: Path) -> list[str]:
    """Return the command that runs the toolchain that go.mod needs, whichever Go the host has. It needs no C."""
    settings = ["GOTOOLCHAIN=auto", "GOWORK=off", "CGO_ENABLED=0", "GOGC=400", f"GOARCH={program.arch}"]
    return ["env", *settings, bootstrap_go(go, folder)]


def build_shipped_program(program: Program, go: str, folder: Path) -> Path:
    """Build a Go program with the patches beside its go.mod.

    Returns a directory with the program, the licences of its modules in `copyright`, and their versions in `modules`.
    """
    source, made, failure = folder / "source", folder / "made", f"cannot build {program.name}"
    shutil.copytree(HERE / program.folder, source)
    # Inside another repository, such as a home directory, git would silently skip the patches.
    in_source = ["env", "-C", str(source), f"GIT_CEILING_DIRECTORIES={folder}"]
    run_go = [*in_source, *_go_command(program, go, folder)]
    run_logged([*run_go, "mod", "vendor"], LOG, failure)
    for patch in program.patches:
        run_logged([*in_source, "git", "apply", f"--directory=vendor/{program.module}", patch.name], LOG, failure)
    options = ["-mod=vendor", "-buildvcs=false", "-trimpath", "-ldflags", "-s -w", "-o", str(made / program.name)]
    run_logged([*run_go, "build", *options, program.main], LOG, failure)
    info = subprocess.check_output([*run_go, "version", "-m", str(made / program.name)], text=True)
    modules = dict(re.findall(r"^\t(?:mod|dep)\t(\S+)\t(v\S+)", info, re.MULTILINE))
    licences = [f"{name}\n\n{_licence_of(source / 'vendor' / name)}" for name in modules]
    (made / "copyright").write_text("\n".join([*licences, "Go's standard library has the licence of golang.org/x.\n"]))
    (made / "modules").write_text(json.dumps({**modules, "stdlib": re.findall(r": go(\S+)", info)[0]}))
    return made


def _licence_of(module: Path) -> str:
    files = [path for path in sorted(module.iterdir()) if re.match("(?i)licen[cs]e|copying|notice", path.name)]
    if not files:
        raise SetupError(f"the Go module in {module} has no licence file")
    return "\n".join(path.read_text() for path in files)


def shipped(name: str, arch: str) -> Path:
    """Return the directory that `build_shipped_program` makes for an architecture."""
    return make(replace(PROGRAMS[name], arch=arch))


def copy_from_go_module(program: Program, go: str, folder: Path) -> Path:
    """Download a Go module and copy one file or directory out of it."""
    command = [*_go_command(program, go, folder), "mod", "download", "-json", program.module]
    settings = dict(os.environ, GOFLAGS="-mod=readonly")
    done = subprocess.run(command, cwd=HERE / program.folder, env=settings, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise SetupError(f"cannot fetch {program.module} {program.version}: {done.stderr.strip()[-200:]}")
    source, made = Path(json.loads(done.stdout)["Dir"]) / program.main, folder / program.name
    # Go's module cache is read-only.
    run_logged(["cp", "--recursive", "--no-preserve=mode", str(source), str(made)], LOG, f"cannot copy {source}")
    return made


def unpack_conda_package(program: Program, _go: str, folder: Path) -> Path:
    """Extract the program from its conda-forge package."""
    pin = next(line for line in program.pins.decode().splitlines() if line.startswith(f"{program.module} "))
    (unpacked := folder / "package").mkdir()
    command = [str(VENV / "bin" / "python"), str(HERE / "conda_package.py"), *pin.split()[2:], str(unpacked)]
    run_logged(command, LOG, f"cannot fetch {program.name} {program.version}")
    return unpacked / program.main


def unpack_debian_packages(program: Program, _go: str, folder: Path) -> Path:
    """Extract the program from the Debian packages in `package.txt`; installing them would start a service."""
    failure = f"cannot fetch {program.name}"
    names = re.findall(r"^[a-z]\S*", (HERE / program.folder / "package.txt").read_text(), re.MULTILINE)
    fetch = ["env", "-C", str(folder), "apt-get", "-o", "APT::Sandbox::User=root", "download", *names]
    if not run_logged(fetch, LOG, failure, tolerate_failure=True):
        run_logged(["apt-get", "update"], LOG, failure)
        run_logged(fetch, LOG, failure)
    for package in sorted(folder.glob("*.deb")):
        run_logged(["dpkg-deb", "-x", str(package), str(folder / "root")], LOG, failure)
    return folder / "root" / program.main


def compile_kernel(program: Program, _go: str, folder: Path) -> Path:
    """Build User-Mode Linux from Debian's kernel source, with the options in `config` and the edit in `dcache.sed`."""
    if missing := missing_packages((f"{program.module}-{program.version}", *NEEDED_FOR_KERNEL)):
        install_packages(missing, LOG)
    name, failure = f"{program.module}-{program.version}", f"cannot build {program.name}"
    run_logged(["tar", "-C", str(folder), "-xf", f"/usr/src/{name}.tar.xz"], LOG, failure)
    tree = folder / name
    edited, script = tree / "fs" / "dcache.c", HERE / program.folder / "dcache.sed"
    original = edited.read_bytes()
    run_logged(["sed", "--in-place", "--file", str(script), str(edited)], LOG, failure)
    if edited.read_bytes() == original:
        raise SetupError(f"{failure}: {script} does not match {name}")
    make = ["make", "-C", str(tree), "ARCH=um", f"-j{os.cpu_count()}"]
    run_logged([*make, "x86_64_defconfig"], LOG, failure)
    with (tree / ".config").open("a") as config:
        config.write((HERE / program.folder / "config").read_text())  # the last setting of an option wins
    for target in ("olddefconfig", "linux"):
        run_logged([*make, target], LOG, failure)
    run_logged(["strip", str(tree / "linux")], LOG, failure)
    return tree / "linux"


def unpack_kernel(program: Program, _go: str, folder: Path) -> Path:
    """Unpack a Debian kernel into `vmlinux`, `config`, `modules/VERSION`, and an `initrd` that runs `init`."""
    if missing := missing_packages(NEEDED_FOR_OLD_KERNEL, base=()):
        install_packages(missing, LOG)
    version, failure = (
        re.findall(r"(?m)^linux-image \d+ (\S+)", program.pins.decode())[0],
        f"cannot make {program.name}",
    )
    root, early, made = folder / "root", folder / "early", folder / "made"
    archive = DebianArchive(program.version, CACHE, folder, LOG, ("kmod", "linux-base", "initramfs-tools"), "amd64")
    archive.unpack([f"{program.module}-{version}", "busybox-static"], root)
    modules = root / "lib/modules" / version / "kernel"
    for hardware in (modules / "sound", *modules.glob("drivers/*/"), *modules.glob("drivers/net/*/")):
        if hardware.name not in ("net", "virtio", "wireguard"):
            shutil.rmtree(hardware)
    run_logged(["depmod", "--basedir", str(root), version], LOG, failure)
    early.mkdir()
    shutil.copy(root / "bin/busybox", early)
    shutil.copy(HERE / program.folder / "init", early)
    needed = ["modprobe", "-C", os.devnull, "-d", str(root), "-S", version, "--show-depends", "-a", *BOOT_MODULES]
    paths = re.findall(r"(?m)^insmod (\S+)", subprocess.check_output(needed, text=True))
    for number, path in enumerate(dict.fromkeys(paths)):
        shutil.copy(path, early / f"{number:02}.ko")
    made.mkdir()
    names = "\n".join(path.name for path in early.iterdir()).encode()
    pack = [str(early / "busybox"), "cpio", "-o", "-H", "newc"]
    (made / "initrd").write_bytes(subprocess.run(pack, input=names, cwd=early, capture_output=True, check=True).stdout)
    (root / "lib/modules").rename(made / "modules")
    (root / f"boot/config-{version}").rename(made / "config")
    # Emulated, the kernel would take longer to decompress itself than to boot.
    image = (root / f"boot/vmlinuz-{version}").read_bytes()
    (made / "vmlinux").write_bytes(lzma.LZMADecompressor().decompress(image[image.index(b"\xfd7zXZ\0\0") :]))
    return made


def unpack_nft(program: Program, _go: str, folder: Path) -> Path:
    """Unpack a Debian release's nft with its libraries and iptables' extensions, and add a script that runs it."""
    root = folder / "root"
    DebianArchive(program.version, CACHE, folder, LOG, ("dpkg",)).unpack([program.module, "iptables"], root)
    command = [word.replace(str(root), str(program.path)) for word in unpacked_command(root, program.main)]
    extensions = program.path / next(root.glob("usr/lib/*-linux-gnu")).relative_to(root) / "xtables"
    script = root / Path(program.main).name
    script.write_text(f'#!/bin/sh\nXTABLES_LIBDIR={shlex.quote(str(extensions))} exec {shlex.join(command)} "$@"\n')
    script.chmod(0o755)
    return root


def package_lists(program: Program) -> list[str]:
    """A Debian system's comma-separated package lists: first the installed packages, then those only downloaded."""
    return re.findall(r"^[a-z]+ .*?(\S+)$", program.pins.decode(), re.MULTILINE)


def bootstrap_debian(program: Program, _go: str, folder: Path) -> Path:
    """Build a minimal Debian root file system for test hosts."""
    if missing := missing_packages(("mmdebstrap",)):
        install_packages(missing, LOG)
    included, *fetched = package_lists(program)
    # Download Recommends too: apt-get will want them, and mmdebstrap disables them by default.
    fetch = 'APT_CONFIG="$MMDEBSTRAP_APT_CONFIG" apt-get -o APT::Install-Recommends=1 install -y --download-only'
    options = ["--variant=minbase", f"--include={included}", "--skip=cleanup/apt"]
    # Without the skip, the new system's sources could name a keyring of this host.
    options += [f"--keyring={copy_trusted_keys(folder)}", "--skip=check/signed-by"]
    hooks = [f"--customize-hook={fetch} {names.replace(',', ' ')}" for names in fetched]
    made = folder / program.name
    command = ["mmdebstrap", *options, *hooks, CODENAMES[program.version], str(made), *debian_mirror()]
    run_logged(command, LOG, f"cannot make {program.name}")
    return made


def _recipe(program: Program) -> Callable[[Program, str, Path], Path]:
    """Select the function that downloads or builds the program."""
    if program.folder == "kernel":
        return compile_kernel
    if program.module == "linux-image":
        return unpack_kernel
    if program.name in SHIPPED:
        return build_shipped_program
    if program.module == "debian":
        return bootstrap_debian
    if program.module == "nftables":
        return unpack_nft
    if (HERE / program.folder / "package.txt").exists():
        return unpack_debian_packages
    if not (HERE / program.folder / "go.mod").exists():
        return unpack_conda_package
    return copy_from_go_module if program.main.endswith((".yaml", "/")) else build_go_program


def make(program: Program) -> Path:
    """Return the program's cached path, preparing it if needed. Waits if another process is preparing it.

    Raises:
        SetupError: The download or build failed.
    """
    if program.path.exists():
        return program.path
    recipe, go = _recipe(program), find_go()
    CACHE.mkdir(parents=True, exist_ok=True)
    # Builds use all CPUs, so they share one lock. Downloads do not wait for it.
    lock_name = "build" if recipe in (build_go_program, build_shipped_program, compile_kernel) else program.name
    with (CACHE / f"{lock_name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.path.exists():
            with tempfile.TemporaryDirectory(dir=str(CACHE)) as folder:
                recipe(program, go or "", Path(folder)).rename(program.path)
    return program.path


def prepare_named(names: list[str]) -> int:
    """Prepare the named programs and print their paths, one per line. Returns the exit code."""
    os.nice(10)  # give running tests priority
    try:
        for name in names:
            print(make(PROGRAMS[name]), flush=True)
    except SetupError as problem:
        print(problem, file=sys.stderr)
        return 8
    return 0


def needs_build(program: Program) -> bool:
    """Whether the program must be built, not just downloaded."""
    return _recipe(program) in (build_go_program, build_shipped_program, compile_kernel, bootstrap_debian)


def prepare_all(with_builds: bool = True) -> int:
    """Prepare all missing programs before any test runs. Returns the exit code."""
    for program in PROGRAMS.values():
        if program.path.exists() or program.name in ON_DEMAND or (needs_build(program) and not with_builds):
            continue
        say(f"{'building' if needs_build(program) else 'fetching'} {program.name} {program.version}, once (log: {LOG})")
        try:
            make(program)
        except SetupError as problem:
            if os.environ.get("CI") == "true":
                say(f"failed: {problem}", stream=sys.stderr)
                return 8
            say(f"{problem}: the tests that need it are skipped")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--no-build", action="store_true", help="skip programs that must be built")
    choice.add_argument("--wait", nargs="*", choices=list(PROGRAMS), metavar="NAME", help="prepare only these")
    choice.add_argument("--cached", choices=list(PROGRAMS), metavar="NAME", help="print its path if it is prepared")
    options = parser.parse_args()
    if options.cached:
        if PROGRAMS[options.cached].path.exists():
            print(PROGRAMS[options.cached].path)
        sys.exit(0)
    sys.exit(prepare_all(not options.no_build) if options.wait is None else prepare_named(options.wait))

"""Rearranges the image's layers into one folder that needs no program or library of the host."""

import filecmp
import hashlib
import shutil
from collections.abc import Iterable
from pathlib import Path

import contents
import cpython
from contents import IMAGE_PYTHON, Component
from debian_archive import DebianArchive, unpacked_command
from parts import Parts, unpack
from pinned import CACHE
from repository import output
from steps import SetupError

PROGRAMS = {
    "python3": f"bin/python{IMAGE_PYTHON}",
    "bird": "sbin/bird",
    "birdc": "sbin/birdc",
    "nft": "sbin/nft",
    "ip": "bin/ip",
}
PATCHELF_RELEASE = "12"
"""Debian 13's patchelf 0.18 gives Python overlapping segments, and it then crashes at its start."""
SITECUSTOMIZE = """import os

# The host's openssl.cnf is for its own OpenSSL, and may name providers that ours lacks.
os.environ["OPENSSL_CONF"] = os.devnull
"""
NSS_SUPPORT = ("libdl.so.2", "libpthread.so.0", "libresolv.so.2", "librt.so.1", "libnss_compat.so.2")
"""The host's NSS modules may load these, and they work only with the glibc that they came with."""


class Runtime:
    """Python with bgplb and its libraries, BIRD, nft and ip, in `home`. Methods raise SetupError."""

    def __init__(self, home: Path, parts: Parts) -> None:
        self._home, self._parts, self._system = home, parts, parts.system_root
        self._libraries = next(self._system.glob("usr/lib/*-linux-gnu"))
        self._loader = next(self._libraries.glob("ld-linux*")).name
        self._taken: dict[str, Path] = {}
        self._reasons: dict[Path, str] = {}
        tools = parts.folder / "patchelf"
        DebianArchive(PATCHELF_RELEASE, CACHE, tools, contents.LOG).unpack(["patchelf"], tools / "root")
        self._patchelf = unpacked_command(tools / "root", "usr/bin/patchelf")

    def install(self, licences: Path) -> list[Component]:
        """Copy the files, and the copyright notices of the packages that they come from."""
        components = self._parts.install_product(staged := self._parts.folder / "modules")
        unpack(self._parts.libraries, staged)
        self._home.parent.mkdir(parents=True, exist_ok=True)
        (staged / "usr").rename(self._home)
        for folder in (self._system / cpython.STANDARD_LIBRARY, self._libraries / "xtables"):
            target = self._home / "lib" / folder.name
            shutil.copytree(folder, target, symlinks=True, copy_function=self._take, dirs_exist_ok=True)
        (self._home / f"lib/python{IMAGE_PYTHON}/sitecustomize.py").write_text(SITECUSTOMIZE)
        (self._home / "bin").mkdir()
        for name, source in PROGRAMS.items():
            self._take(self._system / "usr" / source, self._home / "bin" / name)
        linked = [*self._home.glob("bin/*"), *self._home.rglob("*.so")]
        for name in {*self._needed(linked), *NSS_SUPPORT, self._loader}:
            self._take(self._libraries / name, self._home / "lib" / name)
        system, *packages = self._parts.system[1]
        used = [each for each in packages if self._taken.keys() & self._files_of(each)]
        shutil.copytree(self._system / "usr/share/common-licenses", licences / "common-licenses", symlinks=True)
        for name in (each["name"] for each in used):
            shutil.copyfile(self._system / "usr/share/doc" / name / "copyright", licences / name)
        return [system, *used, *self._parts.libraries[1], *components]

    def digest(self, program: str) -> str:
        """Return a hash that changes only with the program or one of its libraries."""
        files = [path := self._system / "usr" / PROGRAMS[program], *(self._libraries / x for x in self._needed([path]))]
        return hashlib.sha256(b"".join(map(Path.read_bytes, sorted(files)))).hexdigest()

    def relocate(self, prefix: Path) -> None:
        """Make the programs use the loader and the libraries of this folder, once it is at `prefix`."""
        # DT_RPATH, unlike DT_RUNPATH, also applies to libraries and Python extensions.
        paths = ["--set-interpreter", f"{prefix}/lib/{self._loader}", "--force-rpath", "--set-rpath", f"{prefix}/lib"]
        output(*self._patchelf, *paths, *(str(self._home / "bin" / name) for name in PROGRAMS))
        (self._home / "lib" / self._loader).chmod(0o755)
        self._reasons |= {self._home / "bin" / x: f"Its loader and libraries are in {prefix}/lib." for x in PROGRAMS}

    def redirect_extensions(self, installed: Path) -> None:
        """Make nft load iptables' extensions from this folder, once it is at `installed`. The host's crash it."""
        (self._home / "xtables").symlink_to("lib/xtables")
        (library,) = self._home.glob("lib/libxtables.so.*")
        default = bytes(Path("/", self._libraries.relative_to(self._system), "xtables"))
        # A wrapper that sets XTABLES_LIBDIR would put a shell before the daemons' nft, so edit the default itself.
        ours, content = bytes(installed / "xtables").rjust(len(default), b"/"), library.read_bytes()
        if content.count(default) != 1 or len(ours) != len(default):
            raise SetupError(f"cannot replace {default.decode()} with {ours.decode()} in {library.name}")
        library.write_bytes(content.replace(default, ours))
        self._reasons[library] = f"It loads extensions from {installed}/xtables instead of {default.decode()}."

    def with_edits(self, components: list[Component]) -> list[Component]:
        """Return the components with a patch for each file that now differs from the image's."""
        edited = (x for x, path in self._taken.items() if not filecmp.cmp(self._system / x, path, shallow=False))
        edits = {name: self._reasons.get(self._taken[name], "It is edited.") for name in edited}
        edits[f"usr/lib/python{IMAGE_PYTHON}/site.py"] = f"It runs this sitecustomize.py:\n\n{SITECUSTOMIZE}"
        return [contents.with_patches(x, {f: edits[f] for f in edits.keys() & self._files_of(x)}) for x in components]

    def _take(self, source: str | Path, target: str | Path) -> None:
        self._taken[str(Path(source).resolve().relative_to(self._system.resolve()))] = Path(target)
        shutil.copy(source, target)

    def _files_of(self, component: Component) -> list[str]:
        if component["name"] == cpython.NAME:
            return [str(cpython.PROGRAM), f"{cpython.STANDARD_LIBRARY}/site.py"]
        listing = self._system / f"var/lib/dpkg/info/{component['name']}.md5sums"
        return listing.read_text().split() if component.get("purl", "").startswith("pkg:deb/") else []

    def _needed(self, files: Iterable[Path]) -> set[str]:
        """Return the names of the libraries that these files load, directly or not."""
        found: set[str] = set()
        while names := [*map(str, files)]:
            new = set(output(*self._patchelf, "--print-needed", *names).decode().split()) - found
            found |= new
            files = [self._libraries / name for name in new]
        return found

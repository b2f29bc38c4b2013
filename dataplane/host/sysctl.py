"""Reads and writes sysctls through /proc/sys, saving the original values for cleanup.

Network sysctls belong to the calling thread's namespace.
"""

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

from dataplane.errors import DataplaneError, KernelRefused
from dataplane.host import atomic_file
from dataplane.host.namespace import in_namespace
from dataplane.host.proc import read_value

_PROC_SYS = Path("/proc/sys")
NET = _PROC_SYS / "net"
IPV4_FORWARDING = "net.ipv4.ip_forward"
IPV6_FORWARDING = "net.ipv6.conf.all.forwarding"
FORWARDING = {4: IPV4_FORWARDING, 6: IPV6_FORWARDING}
IPVS_REROUTE = "net.ipv4.vs.snat_reroute"
"""Whether IPVS reroutes a reply after rewriting its source. Exists only while the ip_vs module is loaded."""
_REDIRECTS = "net.ipv4.conf.all.accept_redirects"
"""The kernel sets it to the opposite of IPV4_FORWARDING whenever that changes."""
_IRREVERSIBLE = "net.netfilter.nf_hooks_lwtunnel"
"""Once it is on, the kernel refuses to turn it off until the next boot (EBUSY)."""


class SysctlStoreError(DataplaneError):
    """The file of original sysctl values cannot be read or written."""


def path_of(name: str) -> Path:
    """Return the /proc/sys path of a dotted sysctl name.

    As in sysctl(8), ``/`` inside a part stands for a dot: ``net.ipv4.conf.eth0/1.rp_filter``.
    Raises ValueError when the name would leave /proc/sys.
    """
    return _path_below(_PROC_SYS, name)


@lru_cache(maxsize=1024)
def _path_below(root: Path, name: str) -> Path:
    parts = [part.replace("/", ".") for part in name.split(".")]
    if any(part in ("", ".", "..") for part in parts):
        raise ValueError(f"{name!r} is not the name of a sysctl")
    return root.joinpath(*parts)


def forwarding_at_boot(root: Path = Path("/")) -> set[int]:
    """Return the IP versions for which the host's own configuration, or ufw's, turns forwarding on."""
    versions = {IPV4_FORWARDING: 4, "net.ipv4.conf.all.forwarding": 4, IPV6_FORWARDING: 6}
    enabled = {versions.get(name): value for name, value in boot_settings(root)}
    return {version for version in (4, 6) if enabled.get(version)}


class Sysctls:
    """The sysctls of one namespace. With a `store`, each original value is saved before its first change.

    Network sysctls are written through `net_dir`, which may be another mount of /proc/sys/net.
    """

    def __init__(self, namespace: str | None = None, store: SysctlStore | None = None, net_dir: Path = NET) -> None:
        self._net_dir = net_dir
        self._namespace = namespace
        self._store = store

    def read(self, names: Iterable[str]) -> dict[str, str]:
        """Return the values of these sysctls by name, with whitespace collapsed. Nonexistent ones are omitted."""
        values: dict[str, str] = {}
        with in_namespace(self._namespace):
            for name in names:
                try:
                    values[name] = " ".join(read_value(path_of(name)).split())
                except FileNotFoundError:
                    continue
                except OSError as error:
                    raise KernelRefused(error.errno or 0, f"read {name}") from error
        return values

    def write(self, name: str, value: str) -> bool:
        """Set a sysctl and return whether it changed. Raises KernelRefused.

        With IPv6 forwarding on, accept_ra = 1 ignores router advertisements, and the host loses its learned default
        route. So accept_ra is first raised from 1 to 2 on the existing interfaces (ip-sysctl.rst). Interfaces created
        later are left alone.
        """
        before = self.read([name]).get(name)
        if before == value:
            return False
        if (name, value) == (IPV6_FORWARDING, "1"):
            for accept_ra in self._accept_ra_sysctls():
                self.write(accept_ra, "2")
        if self._store is not None and before is not None:
            self._store.remember({name: before} | self.read([_REDIRECTS] if name == IPV4_FORWARDING else []))
        self._write(name, value)
        return True

    def save_originals(self, desired: Mapping[str, str]) -> None:
        """Save the current values of the sysctls that `desired` would change, so that writing them needs no fsync.

        Raises as `write` does.
        """
        if self._store is not None:
            present = self.read(desired)
            changing = {name: value for name, value in present.items() if value != desired[name]}
            if changing.get(IPV6_FORWARDING) == "0":
                changing |= dict.fromkeys(self._accept_ra_sysctls(), "1")
            if IPV4_FORWARDING in changing:
                changing |= self.read([_REDIRECTS])
            self._store.remember(changing)

    def originals(self) -> dict[str, str]:
        """Return the saved original values. Raises SysctlStoreError."""
        return self._store.values() if self._store is not None else {}

    def restore(self) -> dict[str, str]:
        """Restore and return the saved original values, then clear the store.

        Sysctls of interfaces that no longer exist are skipped, as is one that the kernel cannot change back.
        """
        if self._store is None:
            return {}
        restored: dict[str, str] = {}
        saved = self._store.values()
        if IPV4_FORWARDING in saved:
            saved = self.read([_REDIRECTS]) | saved  # restoring forwarding resets it, saved or not
        for name, value in sorted(saved.items(), key=lambda item: item[0] == _REDIRECTS):
            if name != _IRREVERSIBLE and self.read([name]):
                self._write(name, value)
                restored[name] = value
        self._store.clear()
        return restored

    def keep_forwarding(self, versions: Iterable[int]) -> list[str]:
        """Make `restore` leave IP forwarding on, and the sysctls that depend on it. Returns the names concerned."""
        if self._store is None:
            return []
        starts = tuple(f"net.ipv{version}." for version in versions)
        ends = IPV4_FORWARDING, _REDIRECTS, ".forwarding", ".accept_ra"
        kept = [name for name in self._store.values() if name.startswith(starts) and name.endswith(ends)]
        for name in kept:
            self._store.forget(name)
        return kept

    def release(self, name: str) -> None:
        """Restore and forget the saved original value of one sysctl, if there is one."""
        if self._store is not None and (value := self._store.values().get(name)) is not None:
            self._write(name, value)
            self._store.forget(name)

    def _accept_ra_sysctls(self) -> list[str]:
        """Return the names of the per-interface accept_ra sysctls whose value is 1."""
        with in_namespace(self._namespace):
            found = sorted(path.name for path in (_PROC_SYS / "net/ipv6/conf").glob("*"))
        names = [f"net.ipv6.conf.{device.replace('.', '/')}.accept_ra" for device in found]
        values = self.read(name for name, device in zip(names, found, strict=True) if device not in ("all", "default"))
        return [name for name, value in values.items() if value == "1"]

    def _write(self, name: str, value: str) -> None:
        path = path_of(name)
        if path.is_relative_to(NET):
            path = self._net_dir / path.relative_to(NET)
        with in_namespace(self._namespace):
            try:
                path.write_text(value)
            except OSError as error:
                raise KernelRefused(error.errno or 0, f"set {name} to {value}") from error


class SysctlStore:
    """A JSON file with the original values of the sysctls that we changed, written before each change."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def values(self) -> dict[str, str]:
        """Return the original values by name. Raises SysctlStoreError if the file is damaged."""
        try:
            content = json.loads(self._path.read_text())
        except FileNotFoundError:
            return {}
        except (OSError, ValueError) as error:
            raise self._unreadable(str(error)) from error
        if not isinstance(content, dict) or not all(isinstance(value, str) for value in content.values()):
            raise self._unreadable("not an object of strings")
        return content

    def remember(self, values: Mapping[str, str]) -> None:
        """Save original values. Existing entries stay, since a later value would be one that bgplb set."""
        saved = self.values()
        if not values.keys() <= saved.keys():
            self._save({**values, **saved})

    def forget(self, name: str) -> None:
        """Remove one original value from the JSON file."""
        self._save({key: value for key, value in self.values().items() if key != name})

    def clear(self) -> None:
        self._path.unlink(missing_ok=True)

    def _save(self, values: Mapping[str, str]) -> None:
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            atomic_file.write(self._path, json.dumps(values, sort_keys=True, indent=1).encode())
        except OSError as error:
            raise SysctlStoreError(f"{self._path} can't be written ({error}): the old values would be lost") from error

    def _unreadable(self, reason: str) -> SysctlStoreError:
        return SysctlStoreError(f"{self._path} can't be read ({reason}): remove it to discard the old values")


_BOOT_FOLDERS = ("lib", "usr/lib", "usr/local/lib", "run", "etc")
"""Those that have a sysctl.d, by rising precedence."""


def boot_settings(root: Path) -> Iterator[tuple[str, int]]:
    """Yield the numeric settings of the host's own configuration and of ufw's, by rising precedence."""
    for path in _files(root):
        with suppress(OSError):
            for name, value in re.findall(r"(?m)^\s*-?([\w./]+)\s*=\s*(\d+)", path.read_text(errors="replace")):
                yield name.replace("/", "."), int(value)


def boot_sources(root: Path) -> list[Path]:
    """Return the folders and files whose modification may change `boot_settings`."""
    return [*(root / folder / "sysctl.d" for folder in _BOOT_FOLDERS), *_files(root)]


def _files(root: Path) -> list[Path]:
    files = {path.name: path for folder in _BOOT_FOLDERS for path in (root / folder).glob("sysctl.d/*.conf")}
    return [*(files[name] for name in sorted(files)), root / "etc/sysctl.conf", root / "etc/ufw/sysctl.conf"]

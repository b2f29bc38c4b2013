"""The directory in which a CA keeps its key and the certificates that it issued."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from dataplane.host import atomic_file
from dataplane.host.folder_lock import locked_folder
from orchestrator.pki.authority import CA, Authority
from orchestrator.pki.keys import MEMBER, USER, is_due, is_member
from orchestrator.store.auth import NAME_PREFIX


class Issued(NamedTuple):
    """An issued certificate's name, IP addresses or host names, and expiry time."""

    name: str
    addresses: tuple[str, ...]
    ends: datetime


class Folder:
    """A directory with a CA and the certificates that it issued. Methods raise OSError and ValueError."""

    def __init__(self, path: Path, *, backdate: bool = False) -> None:
        """`backdate` is as for `Authority`."""
        self.path, self._backdate = path, backdate

    def lock(self) -> AbstractContextManager[None]:
        """Create the directory if needed, and return an exclusive lock on it.

        Two processes creating a CA at once would invalidate each other's certificates.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        return locked_folder(self.path)

    def create_ca(self, now: datetime, days: float) -> None:
        """Create the CA. Raises FileExistsError if one exists, even if its key is stored elsewhere.

        If only the CA's key is present, a new CA certificate is issued for that key.
        """
        self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        key, signed = self.path / f"{CA}.key", {path.stem for path in self.path.glob("*.pem")}
        if CA in signed or (signed and not key.exists()):
            raise FileExistsError(f"{self.path} has an authority")
        existing = (None, atomic_file.read(key)) if key.exists() else None
        authority = Authority("bgplb-ca", now, days, existing, backdate=self._backdate)
        self._write({f"{CA}.pem": authority.pem, f"{CA}.key": authority.key})

    def authority(self, now: datetime, days: float) -> Authority:
        pair = atomic_file.read(self.path / f"{CA}.pem"), atomic_file.read(self.path / f"{CA}.key")
        return Authority(CA, now, days, pair, backdate=self._backdate)

    def issue(self, authority: Authority, name: str, addresses: Sequence[str] = ()) -> None:
        """Issue a certificate and key for `name`, replacing any existing ones."""
        common_name = MEMBER if _names_a_member(name, addresses) else name
        serial = None
        if name.startswith(USER):  # a gateway keeps its serial number, so that a removal revokes the old pair too
            with suppress(FileNotFoundError, ValueError):
                serial = read_certificate(self.path / f"{name}.pem").serial_number
        self._write(authority.issue(common_name, name, [_alternative_name(each) for each in addresses], serial=serial))

    def complete(self, wanted: Mapping[str, Sequence[str]], now: datetime, days: float) -> Iterator[str]:
        """Issue the missing certificates of `wanted` (name -> addresses), yielding each name once it is written."""
        existing = {each.name for each in self.issued() if self._key_matches(each.name)}
        missing = [name for name in wanted if name not in existing]
        if not missing:
            return  # do not load the CA key, which may be stored elsewhere
        authority = self.authority(now, days)
        for name in missing:
            self.issue(authority, name, wanted[name])
            yield name

    def issued(self) -> Iterator[Issued]:
        """Yield all certificates, including the CA's, sorted by name."""
        for path in sorted(self.path.glob("*.pem")):
            try:
                certificate = read_certificate(path)
            except ValueError as error:
                raise ValueError(f"{path.name} is not a PEM certificate: remove it") from error
            addresses: list[str] = []
            for extension in certificate.extensions:
                if isinstance(extension.value, x509.SubjectAlternativeName):
                    addresses += (str(each.value) for each in extension.value)
            yield Issued(path.stem, tuple(addresses), certificate.not_valid_after_utc)

    def outdated_members(self) -> list[Issued]:
        """Return the etcd members whose certificates lack the members' common name."""
        members = (each for each in self.issued() if _names_a_member(each.name, each.addresses))
        return [each for each in members if not is_member(atomic_file.read(self.path / f"{each.name}.pem").decode())]

    def _key_matches(self, name: str) -> bool:
        """Return whether NAME.key is absent or matches NAME.pem. An interrupted reissue leaves them mismatched."""
        path = self.path / f"{name}.key"
        if not path.exists():
            return True  # the key was moved to its host
        certificate = read_certificate(self.path / f"{name}.pem")
        return load_pem_private_key(atomic_file.read(path), None).public_key() == certificate.public_key()

    def _write(self, files: dict[str, str]) -> None:
        """Write PEM files to the directory, each private key before its certificate, which is useless without it."""
        for name, text in sorted(files.items()):
            atomic_file.write(self.path / name, text.encode(), mode=0o600 if name.endswith(".key") else 0o644)


def _alternative_name(address: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(address))
    except ValueError:
        return x509.DNSName(address)


def _names_a_member(name: str, addresses: Sequence[str]) -> bool:
    return bool(addresses) and not name.startswith(NAME_PREFIX)


def read_certificate(path: Path) -> x509.Certificate:
    """Read a PEM certificate. Raises OSError and ValueError."""
    return x509.load_pem_x509_certificate(atomic_file.read(path))


def renew_folder(pki: Path, now: datetime, days: int, *, force: bool = False, backdate: bool = False) -> Iterator[str]:
    """Renew each certificate that is due or not valid yet, but no CA's, and yield its file name.

    Keys are kept, so a crash never leaves a mismatched pair. Raises OSError and ValueError.
    """
    certificates = {path: read_certificate(path) for path in sorted(pki.glob("*.pem"))}
    authorities = {each.subject: path for path, each in certificates.items() if each.subject == each.issuer}
    for path, old in certificates.items():
        due = force or is_due(old, now, timedelta(days=days))
        if due and old.subject not in authorities and (ca := authorities.get(old.issuer)):
            pair = atomic_file.read(ca), atomic_file.read(ca.with_suffix(".key"))
            authority = Authority(CA, now, days, pair, backdate=backdate)
            atomic_file.write(path, authority.renew(old).encode(), mode=0o644)
            yield path.name

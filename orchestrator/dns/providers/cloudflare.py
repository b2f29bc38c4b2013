"""Reads and changes one name's address records through Cloudflare's API, version 4."""

import ssl
from collections.abc import Mapping, Set
from contextlib import suppress
from functools import cache
from http import HTTPStatus
from ipaddress import ip_address
from threading import Lock
from typing import Any

import aiohttp
import msgspec

from dataplane import nesting
from dataplane.host.tls import DEBIAN_BUNDLE, ca_bundle, without_strict_x509
from fsm.ports import Clock
from orchestrator.dns.providers import CLOUDFLARE_MIN_TTL_S, DnsError
from orchestrator.dns.providers.hosted import HostedClient, Record, type_of
from orchestrator.dns.settings import DnsName, canonical_name

API = "https://api.cloudflare.com/client/v4"
TIMEOUT_S = 10.0
CONNECT_TIMEOUT_S = 4.0
AUTOMATIC = 1
AUTOMATIC_TTL_S = 300
"""What the TTL value AUTOMATIC means. Proxied records can have no other."""
DEFAULT_PAUSE_S = 300
PAGE_SIZE = 50
MAX_PAGES = 20
MAX_ANSWER_BYTES = 1 << 20
_NO_RECORD = "0" * 32
_MALFORMED_TOKEN = 6003
_INVALID = "Cloudflare's answer is not valid"
_TLS_LOCK = Lock()


class _Zone(msgspec.Struct):
    id: str
    name: str
    status: str


class _Record(msgspec.Struct):
    id: str
    name: str
    type: str
    ttl: int
    content: str = ""
    proxied: bool = False


class _Error(msgspec.Struct):
    code: int


class _Paging(msgspec.Struct):
    total_pages: int = 1


class _Answer(msgspec.Struct):
    success: bool = False
    errors: list[_Error] | None = None
    result: Any = None
    result_info: _Paging | None = None


class _Refused(DnsError):
    """The token is good, but the request does not fit the zone's content."""


@cache
def _tls_context(bundle: str) -> ssl.SSLContext:
    return without_strict_x509(ssl.create_default_context(cafile=bundle))


class Cloudflare(HostedClient):
    """Each step is one batch, which Cloudflare applies as a whole or not at all, and counts as one request."""

    def __init__(self, settings: DnsName, clock: Clock) -> None:
        super().__init__(settings, clock)
        with _TLS_LOCK:  # clients are created in parallel threads, and each context takes a megabyte
            self._tls = _tls_context(ca_bundle(DEBIAN_BUNDLE))
        self._ttl_s = max(settings.ttl_s, CLOUDFLARE_MIN_TTL_S)
        self._zone: _Zone | None = None
        self._is_proxied = False

    async def read(self) -> set[Record]:
        found = await self._records_of(self.settings.name)
        if any(each.type == "CNAME" for each in found):
            raise DnsError("the name is an alias (CNAME); use the name that it points to")
        found = [each for each in found if each.type in ("A", "AAAA")]
        if found:
            self._is_proxied = any(each.proxied for each in found)
        try:
            return {
                Record(str(ip_address(each.content)), each.id, AUTOMATIC_TTL_S if each.ttl == AUTOMATIC else each.ttl)
                for each in found
            }
        except ValueError:
            raise DnsError(_INVALID) from None

    async def check(self) -> None:
        """Prove that the token may edit the zone, by deleting a record that does not exist."""
        path = await self._records_path()
        with suppress(_Refused):
            await self._request("DELETE", f"{path}/{_NO_RECORD}")

    async def check_storage(self) -> None:
        """Prove that resolvers will see the records. Cloudflare also stores those that a delegation hides."""
        zone = await self._find_zone()
        for name in _suffixes(self.settings.name):
            if name == canonical_name(zone.name):
                return
            if any(each.type == "NS" for each in await self._records_of(name)):
                raise DnsError(f"the zone {name} is delegated to another name server")

    async def _add(self, addresses: Set[str]) -> None:
        # A record without the proxy would publish an address that the owner has chosen to hide.
        fields = {"name": self.settings.name, "ttl": self._ttl_value(), "proxied": self._is_proxied, "comment": "bgplb"}
        await self._batch(posts=[{**fields, "type": type_of(each), "content": each} for each in sorted(addresses)])

    async def _delete(self, records: Set[Record], kept: Set[Record]) -> None:
        """Setting the TTL of `kept` in the same batch makes it fail if another server has deleted one of them."""
        fields = {"name": self.settings.name, "ttl": self._ttl_value()}
        await self._batch(
            deletes=[{"id": each.handle} for each in sorted(records)],
            patches=[{**fields, "id": each.handle, "type": type_of(each.address)} for each in sorted(kept)],
        )

    async def _repair(self, records: Set[Record]) -> None:
        """Correct the TTLs, and delete duplicates. All servers choose the same one to keep."""
        kept = set({each.address: each for each in sorted(records)}.values())
        has_other_ttl = not self._is_proxied and any(each.ttl_s != self._ttl_s for each in kept)
        if has_other_ttl or kept != records:
            with suppress(_Refused):  # another server was first
                await self._delete(records - kept, kept)

    def _ttl_value(self) -> int:
        return AUTOMATIC if self._is_proxied else self._ttl_s

    async def _batch(self, **changes: list[dict[str, Any]]) -> None:
        body = {kind: records for kind, records in changes.items() if records}
        await self._request("POST", f"{await self._records_path()}/batch", json=body)

    async def _records_of(self, name: str) -> list[_Record]:
        try:
            found = await self._list(await self._records_path(), {"name.exact": name}, _Record)
        except _Refused:
            self._zone = None  # a zone gets a new id when it is added again
            raise
        return [each for each in found if canonical_name(each.name) == name]

    async def _records_path(self) -> str:
        return f"/zones/{(await self._find_zone()).id}/dns_records"

    async def _find_zone(self) -> _Zone:
        """Return the innermost active zone that contains the name."""
        if self._zone:
            return self._zone
        problem = "the token has access to no zone that contains the name"
        for name in _suffixes(self.settings.name):
            # The reference does not say how the filter spells an international name.
            for zone in await self._list("/zones", {} if "xn--" in name else {"name": name}, _Zone):
                if canonical_name(zone.name) != name:
                    continue
                if zone.status == "active":
                    self._zone = zone
                    return zone
                problem = f"the zone {name} is not active at Cloudflare; check its name servers at the registrar"
        raise DnsError(problem)

    async def _list[T](self, path: str, filters: Mapping[str, str], kind: type[T]) -> list[T]:
        found: list[T] = []
        for page in range(1, MAX_PAGES + 1):
            answer = await self._request("GET", path, params={**filters, "page": page, "per_page": PAGE_SIZE})
            try:
                found += (msgspec.convert(each, kind) for each in msgspec.convert(answer.result, list))
            except msgspec.ValidationError:
                raise DnsError(_INVALID) from None
            if answer.result_info is None or page >= answer.result_info.total_pages:
                return found
        raise DnsError(f"Cloudflare's list has more than {MAX_PAGES} pages")

    async def _request(self, method: str, path: str, **options: Any) -> _Answer:
        self._raise_if_paused()
        response, body = await self._exchange(method, path, options)
        status = response.status
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            seconds = response.headers.get("Retry-After", "")
            raise self._pause(float(seconds) if seconds.isdecimal() else DEFAULT_PAUSE_S)
        try:
            answer = nesting.decode(body, _Answer)
        except msgspec.MsgspecError, UnicodeError:
            answer = _Answer()
        if status == HTTPStatus.OK and answer.success:
            return answer
        codes = [each.code for each in answer.errors or ()]
        cause = f"HTTP {status}, error {codes[0]}" if codes else f"HTTP {status}"
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) or _MALFORMED_TOKEN in codes:
            if method == "GET":
                self._zone = None
            raise DnsError(
                f"Cloudflare rejects the token ({cause}); it must be an API token that may edit the zone's DNS"
            )
        if codes and status < HTTPStatus.INTERNAL_SERVER_ERROR:
            raise _Refused(f"Cloudflare refused the request ({cause})")
        raise DnsError(_INVALID if status == HTTPStatus.OK else f"Cloudflare's API failed ({cause})")

    async def _exchange(self, method: str, path: str, options: dict[str, Any]) -> tuple[aiohttp.ClientResponse, bytes]:
        headers = {"Authorization": f"Bearer {self.settings.token}", "User-Agent": "bgplb"}
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S, connect=CONNECT_TIMEOUT_S)
        self._is_unreachable = False
        try:
            async with (
                aiohttp.ClientSession(headers=headers, timeout=timeout) as session,
                session.request(method, API + path, ssl=self._tls, allow_redirects=False, **options) as response,
            ):
                body = b""
                async for chunk in response.content.iter_any():
                    body += chunk
                    if len(body) > MAX_ANSWER_BYTES:
                        raise DnsError(_INVALID)
                return response, body
        except aiohttp.ClientConnectorCertificateError:
            raise DnsError("Cloudflare's certificate is not trusted; check this host's clock and CAs") from None
        except aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError:
            self._is_unreachable = True
            raise DnsError(
                "this host cannot connect to Cloudflare's API; check its resolver and TCP port 443"
            ) from None
        except aiohttp.ClientError, OSError:
            raise DnsError("Cloudflare's API does not answer") from None


def _suffixes(name: str) -> list[str]:
    """Return the names that may be the zone of `name`, longest first."""
    labels = name.removeprefix("*.").split(".")
    return [".".join(labels[start:]) for start in range(len(labels) - 1)]

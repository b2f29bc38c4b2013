"""A minimal Kubernetes API client with kubeconfig or in-cluster credentials. All failures raise `ApiError`."""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from math import inf
from pathlib import Path

import aiohttp
import msgspec
import yaml
from kubernetes.aio.client import Configuration
from kubernetes.aio.client.rest import RESTClientObject
from kubernetes.aio.config import ConfigException, load_incluster_config
from kubernetes.aio.config.kube_config import KubeConfigLoader, KubeConfigMerger

from dataplane import nesting
from dataplane.watchdog.waits import may_wait
from fsm.text import printable
from orchestrator.manifests.manifests import GROUP

CONNECT_TIMEOUT_S = 5.0
CALL_TIMEOUT_S = 10.0
"""The response timeout. It must tolerate a slow server that takes 5 s to reply."""
MAX_CONNECTIONS = 64
"""The connection limit, with room for a dozen watches and the concurrent writes of three work queues."""
CHUNK_BYTES = 2**16
"""The read buffer size. Other tasks run between chunks of a response."""
MANAGER = "bgplb"
"""The default field manager for server-side apply."""
_TOO_LARGE_TEXTS = ("etcdserver: request is too large", "message larger than max")


class ErrorBody(msgspec.Struct, frozen=True):
    """The body of an API server's error response."""

    code: int = 0
    message: str = ""


class ApiError(Exception):
    """A failed API call. `code` is the HTTP status, or 0 without a response; `retry_after_s` is from Retry-After."""

    def __init__(self, code: int, text: str, retry_after_s: float = 0.0) -> None:
        self.code, self.retry_after_s = code, retry_after_s
        super().__init__(f"{code} {text}" if code else text)

    @property
    def unknown_field(self) -> str:
        """The path of the field that the API server rejected as missing from the CRD's schema; "" for other errors.

        The API server reports this client error with status 500.
        """
        match = re.search(r"(\.[\w.]+): field not declared in schema", str(self))
        return match[1].strip(".") if match is not None else ""

    @property
    def is_too_large(self) -> bool:
        """Whether the write would make its object larger than the cluster stores.

        The API server passes on the refusals of etcd and of its gRPC client with status 500, and only as text.
        """
        return self.code == 413 or any(text in str(self) for text in _TOO_LARGE_TEXTS)

    @property
    def is_server_error(self) -> bool:
        """Whether the server is unreachable, failing or overloaded, as opposed to rejecting this request."""
        rejected = self.unknown_field or self.is_too_large or "failed calling webhook" in str(self)
        return (self.code in (0, 429) or self.code >= 500) and not rejected


class TooLarge(ApiError):
    """The response exceeded the caller's size limit."""


@asynccontextmanager
async def _timeout(seconds: float) -> AsyncIterator[None]:
    with may_wait(seconds):
        async with asyncio.timeout(seconds):
            yield


async def _chunks(content: aiohttp.StreamReader, idle_timeout_s: float) -> AsyncIterator[bytes]:
    """Yield chunks of the response body. Raises TimeoutError after `idle_timeout_s` without data."""
    while True:
        async with _timeout(idle_timeout_s):
            chunk = await content.readany()
        if not chunk:
            return
        yield chunk


class Api:
    """An authenticated session with the API server. After a 401 it reloads its credentials, which may have rotated."""

    def __init__(self, kubeconfig: Path | None, group: str = GROUP) -> None:
        """Set up a client with the credentials in `kubeconfig`, or the pod's service account if that is None.

        `group` is the API group of bgplb's CRDs in this cluster. It replaces the default group in request paths.
        """
        self._kubeconfig, self.group = kubeconfig, group
        self._login_lock = asyncio.Lock()
        self._configuration: Configuration | None = None
        self._session: aiohttp.ClientSession | None = None

    def in_group(self, name: str) -> str:
        """Translate an apiVersion or other GROUP/NAME from the default API group to this cluster's."""
        return self.group + name.removeprefix(GROUP) if name.startswith(f"{GROUP}/") else name

    async def close(self) -> None:
        session, self._session = self._session, None
        if session is not None:
            await session.close()

    async def _log_in(self) -> tuple[aiohttp.ClientSession, Configuration]:
        if self._session is not None and self._configuration is not None:
            return self._session, self._configuration
        try:
            configuration = await load_credentials(self._kubeconfig)
            tls = RESTClientObject(configuration).ssl_context
        except (ConfigException, OSError, ValueError) as error:
            source = self._kubeconfig or "the service account"
            raise ApiError(0, f"cannot load credentials from {source}: {error}") from None
        connector = aiohttp.TCPConnector(ssl=tls, limit=MAX_CONNECTIONS)
        self._session = aiohttp.ClientSession(connector=connector, read_bufsize=CHUNK_BYTES)
        self._configuration = configuration
        return self._session, configuration

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        body: object | None = None,
        *,
        content: str = "application/json",
        idle_timeout_s: float = CALL_TIMEOUT_S,
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Send a request and stream the response body, with an idle timeout of `idle_timeout_s`. Raises ApiError.

        The timeout is implemented here because aiohttp 3.14's `sock_read` timer keeps running after a large response
        and aborts the next call on that connection (aio-libs/aiohttp#12953, whose fix misses this case).
        """
        with may_wait(inf):  # each login in the queue has its own timeout
            async with self._login_lock:
                session, configuration = await self._log_in()
        headers = {"Accept": "application/json", "Content-Type": content}
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
        data = None if body is None else msgspec.json.encode(body)
        try:
            async with _timeout(LOGIN_TIMEOUT_S):
                token = await configuration.get_api_key_with_prefix("BearerToken", alias="authorization")
            if token:
                headers["Authorization"] = token.strip()
            url = configuration.host + path.replace(f"/apis/{GROUP}/", f"/apis/{self.group}/", 1)
            request = session.request(
                method,
                url,
                params=query,
                data=data,
                headers=headers,
                timeout=timeout,
                proxy=configuration.proxy,
                server_hostname=configuration.tls_server_name or None,
            )
            async with _timeout(idle_timeout_s):
                response = await request
            async with response:
                if response.status >= 300:
                    raise await self._error_from(response)
                yield _chunks(response.content, idle_timeout_s)
        except (aiohttp.ClientError, ConfigException, TimeoutError, OSError, ValueError) as error:
            # aiohttp's timeout message includes the URL. Omit it so that one outage is reported only once.
            reason = "time-out" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
            raise ApiError(0, f"{configuration.host} does not answer: {reason}") from None

    async def _error_from(self, response: aiohttp.ClientResponse) -> ApiError:
        async with _timeout(CALL_TIMEOUT_S):
            data = await response.read()
        if response.status == 401:
            await self.close()
        try:
            text = nesting.decode(data, ErrorBody).message
        except msgspec.MsgspecError:
            text = data[:200].decode(errors="replace")
        after = response.headers.get("Retry-After", "")
        return ApiError(response.status, printable(text), float(after) if after.isdigit() else 0.0)

    async def call(
        self,
        method: str,
        path: str,
        query: Mapping[str, str] | None = None,
        body: object | None = None,
        *,
        content: str = "application/json",
        max_bytes: int | None = None,
    ) -> bytes:
        """Send a request and return the response body. Raises ApiError, or TooLarge beyond `max_bytes`."""
        async with self.open(method, path, query, body, content=content) as response:
            chunks, size = list[bytes](), 0
            async for chunk in response:
                size += len(chunk)
                if max_bytes is not None and size > max_bytes:
                    raise TooLarge(0, f"{path}: the response exceeds {max_bytes} bytes")
                chunks.append(chunk)
            return nesting.pruned(b"".join(chunks))  # a tenant may nest 10,000 levels in `managedFields`

    async def apply(self, path: str, body: object, manager: str = MANAGER) -> bytes:
        """Send `body` to the object at `path` as a server-side apply, and return the response body.

        The field manager `manager` takes ownership of the fields in `body`. Fields that it owned and omits are removed.
        """
        query = {"fieldManager": manager, "force": "true"}
        return await self.call("PATCH", path, query, body, content="application/apply-patch+yaml")


LOGIN_TIMEOUT_S = 30.0
"""The time limit for an exec plugin or an OIDC token refresh."""


class _Loader(KubeConfigLoader):
    async def load_from_exec_plugin(self) -> bool:
        """Run the user's credential plugin. Raises ConfigException where the library would continue anonymously."""
        assert self._user is not None
        plugin = self._user["exec"].value
        if "/" in plugin.get("command", ""):
            plugin["command"] = str(Path(self._user.path).parent / plugin["command"])
        await super().load_from_exec_plugin()  # type: ignore[no-untyped-call]
        if not vars(self).keys() & {"token", "cert_file"}:
            raise ConfigException(f"the exec plugin {plugin.get('command')} returned no credentials")
        return True


async def load_credentials(kubeconfig: Path | None) -> Configuration:
    """Read a kubeconfig, or the pod's service account if it is None. Raises ConfigException, OSError or ValueError.

    It corrects where the client library differs from kubectl.
    """
    configuration = Configuration()
    configuration.retries = False
    # Unlike kubectl, Python requires X.509 extensions that the CAs of older clusters lack.
    configuration.disable_strict_ssl_verification = True
    if kubeconfig is None:
        load_incluster_config(client_configuration=configuration)  # type: ignore[no-untyped-call]
        return configuration
    try:
        merged = KubeConfigMerger(str(Path.cwd() / kubeconfig)).config  # type: ignore[no-untyped-call]
        if merged is None:
            raise ConfigException("no such file")
        async with asyncio.timeout(LOGIN_TIMEOUT_S):
            await _Loader(merged, config_base_path=None).load_and_set(configuration)  # type: ignore[no-untyped-call]
    except ConfigException as error:  # the library appends the whole entry, with its token, to the file name
        raise ConfigException(str(error).partition("/{")[0]) from None
    except TimeoutError:
        raise ConfigException(f"the login took more than {LOGIN_TIMEOUT_S:g} s") from None
    except yaml.YAMLError, TypeError, KeyError, AttributeError:  # their messages may quote a token
        raise ConfigException("not a kubeconfig with a cluster and a user; check it with kubectl config view") from None
    return configuration

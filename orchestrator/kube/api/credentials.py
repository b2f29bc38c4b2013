"""Loads the API server's address and credentials, correcting where the client library differs from kubectl."""

import asyncio
from pathlib import Path

import yaml
from kubernetes.aio.client import Configuration
from kubernetes.aio.config import ConfigException, load_incluster_config
from kubernetes.aio.config.kube_config import KubeConfigLoader, KubeConfigMerger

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


async def load(kubeconfig: Path | None) -> Configuration:
    """Read a kubeconfig, or the pod's service account if it is None. Raises ConfigException, OSError or ValueError."""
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

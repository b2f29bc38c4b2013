"""Kubeconfigs that kubectl accepts work here too, and broken ones give one clear error."""

import asyncio
import json
from pathlib import Path
from typing import Any

import pytest
import yaml

from orchestrator.kube.api.client import Api, ApiError
from tests.support.kubernetes.cluster import ControlPlane

USER = "system:serviceaccount:default:kubeconfig-test"
EXEC = "client.authentication.k8s.io/v1"


@pytest.fixture(scope="module")
def token(kubernetes: ControlPlane) -> str:
    kubernetes.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "kubeconfig-test"}})
    return kubernetes.kubectl("create", "token", "kubeconfig-test").strip()


def written(kubernetes: ControlPlane, folder: Path, user: dict[str, Any], **cluster: str) -> Path:
    config = yaml.safe_load(kubernetes.kubeconfig().read_text())
    config["users"][0]["user"] = user
    config["clusters"][0]["cluster"] |= cluster
    (folder / "config").write_text(yaml.safe_dump(config))
    return folder / "config"


async def user_of(config: Path) -> str:
    """Ask the API server who we are, in several concurrent calls, as the informers do at the start."""
    api, path = Api(config), "/apis/authentication.k8s.io/v1/selfsubjectreviews"
    answers = await asyncio.gather(*(api.call("POST", path, body={}) for _ in range(3)), return_exceptions=True)
    await api.close()
    if isinstance(answers[0], BaseException):
        raise answers[0]
    return str(json.loads(answers[0])["status"]["userInfo"]["username"])


async def test_kubeconfig_token_file_may_end_in_a_newline(kubernetes: ControlPlane, tmp_path: Path, token: str) -> None:
    (tmp_path / "token").write_text(f"{token}\n")
    assert await user_of(written(kubernetes, tmp_path, {"tokenFile": "token"})) == USER


async def test_tls_server_name_is_verified(kubernetes: ControlPlane, tmp_path: Path, token: str) -> None:
    assert await user_of(written(kubernetes, tmp_path, {"token": token}, **{"tls-server-name": "kubernetes"})) == USER
    with pytest.raises(ApiError, match="Hostname mismatch"):
        await user_of(written(kubernetes, tmp_path, {"token": token}, **{"tls-server-name": "other.example"}))


async def test_kubeconfig_exec_plugin_runs_once_and_its_failure_is_reported(
    kubernetes: ControlPlane, tmp_path: Path, token: str
) -> None:
    (tmp_path / "login").write_text(f"#!/bin/sh\ncd {tmp_path} && cat credential && echo run >> runs\n")
    (tmp_path / "login").chmod(0o700)
    plugin = {"apiVersion": EXEC, "command": "./login", "interactiveMode": "Never"}
    config = written(kubernetes, tmp_path, {"exec": plugin})
    with pytest.raises(ApiError, match="login returned no credentials"):
        await user_of(config)
    credential = {"apiVersion": EXEC, "kind": "ExecCredential", "status": {"token": token}}
    (tmp_path / "credential").write_text(json.dumps(credential))
    assert await user_of(config) == USER
    assert (tmp_path / "runs").read_text() == "run\n"
    assert USER in kubernetes.kubectl("auth", "whoami", config=config)


@pytest.mark.parametrize("text", ["", "[]", "token: 's3cret", "users: [{token: s3cret}, {}]"])
async def test_malformed_kubeconfig_error_shows_no_file_content(tmp_path: Path, text: str) -> None:
    (tmp_path / "config").write_text(text)
    with pytest.raises(ApiError, match=r"config: (not a kubeconfig|Invalid kube-config)") as error:
        await user_of(tmp_path / "config")
    assert "s3cret" not in str(error.value)

"""The choice of an orchestrator's pod, with a stand-in for kubectl.

tests/e2e/install_the_chart/test_pods.py has real nodes.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

KUBECTL = """
import json, os, subprocess, sys, time
args = sys.argv[1:]
pods = json.loads(os.environ["PODS"])
if "get" in args:
    pods = [x for x in pods if "--all-namespaces" in args or f"--namespace={x['metadata']['namespace']}" in args]
    sys.exit(print(json.dumps({"items": pods})))
name, command = args[args.index("--") - 1], args[args.index("--") + 1 :]
if name == "hung":
    time.sleep(600)
if name == "refusing" or (name == "dying" and "--version" not in command):
    sys.exit("error: error dialing backend")
if code := subprocess.call(command, cwd="/", env=os.environ | {"BGPLB_CONFIG": f"/{name}.yaml"}):
    print(f"command terminated with exit code {code}", file=sys.stderr)
sys.exit(code)
"""


def pod(name, namespace="bgplb-system", ready="True", phase="Running"):
    status = {"phase": phase, "conditions": [{"type": "Ready", "status": ready}]}
    return {"metadata": {"name": name, "namespace": namespace}, "status": status}


@pytest.fixture
def laptop(tmp_path):
    (tmp_path / "kubectl").write_text(f"#!{sys.executable}\n{KUBECTL}")
    (tmp_path / "kubectl").chmod(0o755)
    (tmp_path / "kubeconfig").touch()
    path = os.pathsep.join([str(tmp_path), str(Path(sys.executable).parent)])

    def run(words, *pods):
        variables = {"PATH": path, "KUBECONFIG": str(tmp_path / "kubeconfig"), "PODS": json.dumps(pods)}
        command = ["bgplb", *words.split()]
        done = subprocess.run(command, env=variables, cwd=tmp_path, capture_output=True, text=True, timeout=100)
        return done.returncode, done.stderr

    return run


@pytest.mark.parametrize(
    "pods",
    [
        [pod("hung"), pod("refusing"), pod("live"), pod("unready", ready="False")],
        [pod("refusing"), pod("live", ready="False")],
        [pod("live", "elsewhere")],
        [pod("impostor", "elsewhere"), pod("live")],
    ],
)
def test_the_command_runs_in_a_pod_that_answers(laptop, pods):
    code, errors = laptop("status", *pods)
    assert (code, errors.startswith("bgplb: /live.yaml"), errors.count("\n")) == (3, True, 1)


@pytest.mark.parametrize(
    ("words", "pods", "code", "text"),
    [
        ("status", [], 3, "this host is not set up yet"),
        ("status --context c", [], 4, "the cluster has no orchestrator"),
        ("status --kubeconfig missing", [pod("live")], 3, "--kubeconfig missing: no such file"),
        ("status --config mine.yaml", [pod("live")], 3, "mine.yaml"),
        ("status", [pod("a", "one"), pod("b", "two")], 6, "one, two"),
        ("status", [pod("refusing"), pod("new", phase="Pending")], 5, "new: Pending\nbgplb: refusing: error"),
        ("status", [pod("dying")], 5, "kubectl lost the pod bgplb-system/dying"),
        ("--context c history check kubeconfig", [pod("live")], 3, "kubeconfig: is no JSON"),
    ],
)
def test_errors(laptop, words, pods, code, text):
    found, errors = laptop(words, *pods)
    assert (found, text in errors) == (code, True), errors

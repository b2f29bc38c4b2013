"""Print the public surface of the bgplb that this interpreter imports, one item a line. Runs on the latest release too.

    python surface.py SOURCE ETCD_ENDPOINT HTTP_PORT PREFIX...

Each PREFIX holds a recorded site, which the commands read to produce their JSON.
"""

import enum
import inspect
import json
import re
import runpy
import socket
import subprocess
import sys
import tempfile
import time
from http.client import HTTPConnection
from importlib import import_module
from pathlib import Path

import typer.main
import yaml
from typer.testing import CliRunner

from orchestrator import api
from orchestrator.cli.config import config_model
from orchestrator.cli.main import app
from orchestrator.client.environment import Environment
from orchestrator.client.errors import ExitCode
from orchestrator.manifests.manifests import KINDS
from orchestrator.site.description import Site
from orchestrator.site.host_bundle import HostBundle

OF_SITE = ("status", "fsm dump --history 200", "history", "history check --live", "egress status")
ROUTES = ("/metrics", "/healthz", "/readyz", "/", "/status.json")
FOR_KINDS = {
    "fsm.kinds": ("KINDS", "MachineType"),
    "fsm.pool.desired": ("AgentId",),
    "fsm.pool.view": ("PoolView",),
    "fsm.records": ("EdgeGatewaySpec", "NodePool", "NodePoolReport", "PoolRecord", "PoolSpec"),
    "fsm.types": ("Health", "PoolState"),
}
VIEW_METHODS = ("withdrawal_phases", "command_sent", "install_phases", "is_announced", "is_removed")
HOST_NAME = re.compile(r"\b(gw|edge|node|orch)-\w+")


def commands(command, path):
    yield f"command {path}"
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for each in command.params:
        for name in [f"ARG{arguments.index(each) + 1}"] if each in arguments else [*each.opts, *each.secondary_opts]:
            item = f"command {path}.{name}"
            yield item
            yield from [f"{item} required"] * each.required
            yield from [f"{item} from ${each.envvar}"] * bool(each.envvar)
            yield from (f"{item} = {choice}" for choice in getattr(each.type, "choices", ()))
    context = command.context_class(command)
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        yield from commands(command.get_command(context, name), f"{path} {name}")


def fields(schema, path, definitions=None):
    """Yield a JSON schema's fields with their types and allowed values, and which ones are required."""
    definitions = schema.get("$defs", {}) if definitions is None else definitions
    if "$ref" in schema:
        schema = definitions[schema["$ref"].rpartition("/")[2]]
    types = schema.get("type", [])
    yield from (f"{path}: {each}" for each in ([types] if isinstance(types, str) else types))
    yield from (f"{path} = {each}" for each in schema.get("enum", ()))
    for name, inner in schema.get("properties", {}).items():
        yield from fields(inner, f"{path}.{name}", definitions)
        yield from [f"{path}.{name} required"] * (name in schema.get("required", ()))
    for inner in (*schema.get("anyOf", ()), *schema.get("oneOf", ()), *schema.get("allOf", ())):
        yield from fields(inner, path, definitions)
    for inner in (schema.get("items"), schema.get("additionalProperties")):
        if isinstance(inner, dict):
            yield from fields(inner, f"{path}[]", definitions)


def json_keys(value, path):
    """Yield the path of every key in a JSON value. Host names become `*`."""
    if path.endswith(".tenants.unconfirmed"):  # its keys are the states that policies happen to be in
        return
    if isinstance(value, dict):
        for key, inner in value.items():
            yield (below := f"{path}.{HOST_NAME.sub('*', key)}")
            yield from json_keys(inner, below)
    elif isinstance(value, list):
        for inner in value:
            yield from json_keys(inner, f"{path}[]")


def files():
    for role in ("orchestrator", "edge-agent", "node-agent", "cli"):
        yield from fields(config_model(role).model_json_schema(), f"config {role}")
    for kind, model in KINDS.items():
        yield from fields(model.model_json_schema(), f"manifest {kind}")
    yield from fields(Site.model_json_schema(), "config site")
    yield from fields(HostBundle.model_json_schema(), "config bundle")


def kubernetes(chart):
    for path in chart.glob("crds/*.yaml"):
        spec = yaml.load(path.read_text(), yaml.CSafeLoader)["spec"]
        names = spec["names"]
        for version in spec["versions"]:
            kind = f"crd {names['kind']}/{version['name']}"
            for name in (names["plural"], *names.get("shortNames", ())):
                yield f"{kind} is {name}.{spec['group']}, {spec['scope']}"
            yield from fields(version["schema"]["openAPIV3Schema"], kind)
    yield from json_keys(yaml.safe_load((chart / "values.yaml").read_text()), "chart values")
    yield from fields(json.loads((chart / "values.schema.json").read_text()), "chart values")


def parameters(function, path):
    yield f"{path}: object"
    for name, parameter in inspect.signature(function).parameters.items():
        yield f"{path}.{name}: {parameter.kind.description}"
        yield from [f"{path}.{name} required"] * (parameter.default is parameter.empty)


def python_names():
    """Yield the names of docs/reference/python.md, and those that its example of a new kind of resource uses."""
    for name in api.__all__:
        yield f"python api.{name}"
        if isinstance(value := getattr(api, name), enum.EnumType):
            yield from (f"python api.{name}.{member.name} = {member.value}" for member in value)
    callables = {"api.Client": api.Client, "fsm.kinds.MachineType": import_module("fsm.kinds").MachineType}
    callables |= {f"api.Client.{name}": value for name, value in vars(api.Client).items() if name[0] != "_"}
    callables |= {f"PoolView.{name}": getattr(import_module("fsm.pool.view").PoolView, name) for name in VIEW_METHODS}
    for name, function in callables.items():
        yield from parameters(function, f"python {name}")
    for module, names in FOR_KINDS.items():
        yield from (f"python {module}.{name}" for name in names if hasattr(import_module(module), name))


def metrics(source):
    generator = runpy.run_path(str(next(source.glob("docs/**/generate_metrics.py"))))
    (page,) = generator["generated"]().values()
    for name, kind, labels in re.findall(r"^\| `(\w+)` \| (\w+) \|([^|]*)\|", page, re.MULTILINE):
        yield f"metric {name}: {kind}"
        yield from (f"metric {name}{{{label}}}" for label in re.findall(r"\w+", labels))


def outputs(folder, endpoint, prefixes):
    environment = Environment(etc=folder, run=folder)

    def keys_of(line, *more):
        result = CliRunner().invoke(app, [*line.split(), *more, "-o", "json"], obj=environment)
        assert result.stdout, (line, result.stderr, result.exception)
        yield from json_keys(json.loads(result.stdout), f"json {line.partition(' --')[0]}")

    for prefix in prefixes:
        (folder / "cli.yaml").write_text(json.dumps({"etcd": {"endpoints": [endpoint], "prefix": prefix}}))
        for line in OF_SITE:
            yield from keys_of(line)
    CliRunner().invoke(app, ["pki", "init", "--folder", str(folder / "pki")])
    yield from keys_of("pki status", "--folder", str(folder / "pki"))
    yield from keys_of("doctor")
    yield from keys_of("version")


def get(port, route):
    connection = HTTPConnection("127.0.0.1", port, timeout=30)
    try:
        connection.request("GET", route)
        response = connection.getresponse()
        return response.status, response.read()
    except ConnectionRefusedError:
        return None, b""
    finally:
        connection.close()


def served(folder, endpoint, port):
    """Yield the HTTP routes and admin socket commands of a running orchestrator."""
    config = {"name": "orch", "state_dir": str(folder), "run_dir": str(folder)}
    config |= {
        "etcd": {"endpoints": [endpoint], "prefix": "/empty/"},
        "http": {"listen": f"127.0.0.1:{port}", "page": True},
    }
    (folder / "daemon.yaml").write_text(json.dumps(config))
    argv = [Path(sys.executable).with_name("bgplb"), "orchestrator", "--config", folder / "daemon.yaml"]
    with subprocess.Popen(argv) as daemon, socket.socket(socket.AF_UNIX) as admin:
        try:
            until = time.monotonic() + 90
            while get(port, "/readyz")[0] != 200:
                assert daemon.poll() is None and time.monotonic() < until
                time.sleep(0.05)
            for route in ROUTES:
                status, body = get(port, route)
                yield from [f"route {route}"] * (status == 200)
                yield from (f"route {route}.{key}" for key in (json.loads(body) if body[:1] == b"{" else ()))
            admin.connect(str(folder / "orch.sock"))
            admin.sendall(b"{}\n")
            offered = json.loads(admin.makefile().readline())["error"].partition("one of ")[2]
            yield from (f"admin {name}" for name in offered.split(", "))
        finally:
            daemon.kill()


def surface(source, endpoint, port, *prefixes):
    yield from commands(typer.main.get_command(app), "bgplb")
    yield from (f"exit {code.name} = {code.value}" for code in ExitCode)
    yield from files()
    yield from python_names()
    yield from kubernetes(Path(source) / "deploy/kubernetes/chart")
    yield from metrics(Path(source))
    with tempfile.TemporaryDirectory() as folder:
        yield from outputs(Path(folder), endpoint, prefixes)
        yield from served(Path(folder), endpoint, int(port))


if __name__ == "__main__":
    print(*sorted(set(surface(*sys.argv[1:]))), sep="\n")

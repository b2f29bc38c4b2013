"""A lint rule that bans calls which would bypass virtual time.

Clocks, randomness, sockets and processes are injected. Only the adapters listed here may use the real ones.
"""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatch

from tests.support.repository.sources import Finding, Source

OUTERMOST = (
    "orchestrator/process/clock.py",
    "orchestrator/process/process.py",
    "orchestrator/daemons/*",
    "orchestrator/cli/*",
    "orchestrator/client/*",
    "orchestrator/verify/*",
    "deploy/lab/*",
)
ADAPTERS = (
    "dataplane/*.py",
    "birdctl/client.py",
    "orchestrator/process/admin.py",
    "orchestrator/process/admin_client.py",
    "orchestrator/store/etcd*.py",
    "orchestrator/process/http.py",
    "orchestrator/site/join/client.py",
    "orchestrator/site/join/endpoint.py",
    "orchestrator/site/local_network.py",
)
# In a package of adapters, these only compute.
PURE = ("dataplane/diff*.py", "dataplane/model.py", "dataplane/errors.py")


@dataclass(frozen=True)
class Ban:
    """An API that is banned outside the listed files.

    `calls` are dotted names as they are after imports are resolved; a name that ends in a dot stands for
    everything below it. `methods` are attribute names banned on whatever object.
    """

    what: str
    instead: str
    calls: tuple[str, ...]
    homes: tuple[str, ...]
    methods: tuple[str, ...] = ()


BANS = (
    Ban(
        "reads or waits for real time",
        "take a Clock (fsm/ports.py) as a parameter",
        (
            "time.",
            "asyncio.sleep",
            "datetime.datetime.now",
            "datetime.datetime.utcnow",
            "datetime.datetime.today",
            "datetime.date.today",
        ),
        # The reader of the kernel's route messages is synchronous: it can wait only by the loop's own timer.
        # `own_routes` measures what the real kernel's dumps cost.
        (
            *OUTERMOST,
            *("dataplane/netlink/events.py", "dataplane/netlink/own_routes.py"),
            *("dataplane/probe/timer.py", "dataplane/watchdog/*"),
        ),
        methods=("call_later", "call_at"),
    ),
    Ban(
        "watches a file descriptor",
        "use dataplane/host/readable.py: uvloop forgets one that has an error",
        (),
        ("dataplane/host/readable.py",),
        methods=("add_reader", "add_writer"),
    ),
    Ban(
        "is left to chance",
        "take the value, or what makes it, as a parameter",
        ("random.", "secrets.", "os.urandom", "uuid.uuid1", "uuid.uuid4"),
        ("dataplane/*.py", "orchestrator/site/setup/tokens.py", "orchestrator/site/recovery/keys.py", *OUTERMOST),
    ),
    Ban(
        "opens a socket",
        "go through an adapter",
        (
            "socket.",
            "socketserver.",
            "http.server.",
            "http.client.",
            "urllib.request.",
            "asyncio.open_connection",
            "asyncio.open_unix_connection",
            "asyncio.start_server",
            "asyncio.start_unix_server",
        ),
        (*OUTERMOST, *ADAPTERS, "orchestrator/dns/rfc2136.py"),
        methods=("create_connection", "create_datagram_endpoint", "create_unix_connection"),
    ),
    Ban(
        "starts a process",
        "go through an adapter",
        (
            "subprocess.",
            "multiprocessing.",
            "asyncio.create_subprocess_exec",
            "os.fork",
            "os.posix_spawn",
            "os.execv",
            "os.execve",
            "os.execvp",
            "os.execvpe",
            "os.execl",
            "os.spawnv",
            "pty.",
        ),
        ("dataplane/*.py", *OUTERMOST),
    ),
    Ban(
        "starts a shell",
        "give a list of arguments",
        (
            "os.system",
            "os.popen",
            "asyncio.create_subprocess_shell",
            "subprocess.getoutput",
            "subprocess.getstatusoutput",
        ),
        (),
    ),
    Ban("speaks gRPC", "use the store's port", ("grpc.",), ("orchestrator/store/etcd*.py", "orchestrator/daemons*")),
    Ban("speaks netlink", "use dataplane", ("pyroute2.",), ("dataplane/*.py", "deploy/lab/*")),
    Ban(
        "opens a netlink socket",
        "use dataplane/netlink/transport.py",
        ("socket.AF_NETLINK", "socket.AF_ROUTE", "socket.AddressFamily.AF_NETLINK"),
        # These lab scripts run without site packages, and the route monitor measures the product independently.
        ("dataplane/netlink/transport.py", "deploy/lab/guest/route_monitor.py", "deploy/lab/guest/ebpf_proxy.py"),
    ),
)


def imported_names(tree: ast.Module) -> dict[str, str]:
    """What each imported name in the file stands for: {'sleep': 'asyncio.sleep', 't': 'time'}."""
    names: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                names[alias.asname or alias.name.split(".")[0]] = (
                    alias.name if alias.asname else alias.name.split(".")[0]
                )
        elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
            for alias in node.names:
                names[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    return names


def dotted(node: ast.expr, names: dict[str, str]) -> str | None:
    """The full dotted name that an expression stands for, as far as imports tell."""
    if isinstance(node, ast.Name):
        return names.get(node.id)
    if isinstance(node, ast.Attribute):
        base = dotted(node.value, names)
        return f"{base}.{node.attr}" if base else None
    return None


def is_banned(name: str, ban: Ban) -> bool:
    """Whether a dotted name is one that the ban lists, or below one that ends in a dot."""
    return f"{name}.".startswith(ban.calls) and any(
        name == call or (call.endswith(".") and f"{name}.".startswith(call)) for call in ban.calls
    )


def is_exempt(path: str, ban: Ban) -> bool:
    """Whether a file may use the banned API."""
    return any(fnmatch(path, home) for home in ban.homes) and not any(fnmatch(path, pure) for pure in PURE)


def used_names(source: Source) -> Iterator[tuple[int, str]]:
    """Every imported module or name, and every use of one, with its line."""
    tree = source.tree
    names = imported_names(tree)
    for node in source.nodes:
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)
        elif isinstance(node, ast.Attribute):
            name = dotted(node, names)
            if name:
                yield node.lineno, name


def banned_calls(source: Source) -> list[Finding]:
    """Every use of a banned API outside its allowed files, with one finding per line and ban."""
    found: dict[tuple[int, str], Finding] = {}
    used = list(used_names(source))
    method_calls = [
        (node.lineno, node.func.attr)
        for node in source.nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
    ]
    for ban in BANS:
        if is_exempt(source.path, ban):
            continue
        for line, name in used:
            if is_banned(name, ban):
                found.setdefault((line, ban.what), Finding(source.path, line, f"{name} {ban.what}: {ban.instead}"))
        for line, method in method_calls:
            if method in ban.methods:
                found.setdefault((line, ban.what), Finding(source.path, line, f".{method}() {ban.what}: {ban.instead}"))
    return [*found.values(), *shell_arguments(source), *loop_clocks(source)]


def shell_arguments(source: Source) -> list[Finding]:
    """`shell=True`, in whatever call and whatever file."""
    return [
        Finding(source.path, node.lineno, "shell=... starts a shell: give a list of arguments")
        for node in source.nodes
        if isinstance(node, ast.Call)
        for keyword in node.keywords
        if keyword.arg == "shell" and not (isinstance(keyword.value, ast.Constant) and keyword.value.value is False)
    ]


def loop_clocks(source: Source) -> list[Finding]:
    """`asyncio.get_running_loop().time()`: the loop's clock is real time by another name."""
    if is_exempt(source.path, BANS[0]):
        return []
    names = imported_names(source.tree)
    getters = {"asyncio.get_running_loop", "asyncio.get_event_loop"}
    loops = {
        target.id
        for node in source.nodes
        if isinstance(node, ast.Assign)
        and isinstance(node.value, ast.Call)
        and dotted(node.value.func, names) in getters
        for target in node.targets
        if isinstance(target, ast.Name)
    }
    found = []
    for node in source.nodes:
        if not (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "time"):
            continue
        owner = node.func.value
        direct = isinstance(owner, ast.Call) and dotted(owner.func, names) in getters
        if direct or (isinstance(owner, ast.Name) and owner.id in loops):
            found.append(Finding(source.path, node.lineno, f"the loop's time() {BANS[0].what}: {BANS[0].instead}"))
    return found

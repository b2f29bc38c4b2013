"""Add a release's public Python names to python_names.txt: `python -m tests.compat.record_names VERSION`."""

import ast
import sys
import tempfile
from pathlib import Path

from tests.compat.releases import unpack

NAMES = Path(__file__).with_name("python_names.txt")
PACKAGES = ("birdctl", "dataplane", "fsm", "orchestrator", "deploy/lab")


def is_public(name):
    return not name.startswith("_") or name == "__init__"


def entries(body):
    """Yield what the statements of a module or a class define."""
    for node in body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            names = (each for target in targets for each in ast.walk(target) if isinstance(each, ast.Name))
            yield from (each.id for each in names if isinstance(each.ctx, ast.Store) and is_public(each.id))
        elif isinstance(node, ast.ClassDef) and is_public(node.name):
            yield node.name
            yield from (f"{node.name}.{entry}" for entry in entries(node.body))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and is_public(node.name):
            if any(ast.unparse(each).endswith(("property", ".setter")) for each in node.decorator_list):
                yield node.name
                continue
            positional = [
                each.arg for each in node.args.posonlyargs + node.args.args if each.arg not in ("self", "cls")
            ]
            yield f"{node.name}({','.join(positional + [f'{each.arg}=' for each in node.args.kwonlyargs])})"


def main(release):
    modules = {module: set(names) for module, *names in map(str.split, NAMES.read_text().splitlines())}
    with tempfile.TemporaryDirectory() as folder:
        unpack(release, Path(folder), *PACKAGES)
        for path in Path(folder).rglob("*.py"):
            parts = path.relative_to(folder).with_suffix("").parts
            if all(map(is_public, parts)):
                module = ".".join(parts).replace("deploy.lab", "bgplb_lab").removesuffix(".__init__")
                modules.setdefault(module, set()).update(entries(ast.parse(path.read_text()).body))
    NAMES.write_text("".join(" ".join([module, *sorted(modules[module])]) + "\n" for module in sorted(modules)))


if __name__ == "__main__":
    main(sys.argv[1])

"""Add a release to python_names.txt and signatures.txt: `python -m tests.compat.record_names VERSION`."""

import ast
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.compat.releases import install

NAMES = Path(__file__).with_name("python_names.txt")
SIGNATURES = Path(__file__).with_name("signatures.txt")
LOST = Path(__file__).with_name("lost_in_0_2_0.txt")
"""The entries of 0.1.0 that 0.2.0 broke, before there was a compatibility layer. Never add to it."""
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


def public_modules(source):
    """Return the files of a source tree by module name, except those with a leading underscore in their path."""
    modules = {}
    for path in (path for package in PACKAGES for path in (source / package).rglob("*.py")):
        parts = path.relative_to(source).with_suffix("").parts
        if all(map(is_public, parts)):
            modules[".".join(parts).replace("deploy.lab", "bgplb_lab").removesuffix(".__init__")] = path
    return modules


def read_table(file):
    return {module: set(names) for module, *names in map(str.split, file.read_text().splitlines())}


def extend_table(file, rows):
    table, lost = read_table(file), read_table(LOST)
    for module, *names in rows:
        if (kept := set(names) - lost.get(module, set())) or not names:
            table.setdefault(module, set()).update(kept)
    file.write_text("".join(" ".join([module, *sorted(table[module])]) + "\n" for module in sorted(table)))


def main(release):
    with tempfile.TemporaryDirectory() as folder:
        python = Path(install(release, Path(folder))).with_name("python")
        modules = public_modules(Path(folder, "source"))
        extend_table(NAMES, ([name, *entries(ast.parse(path.read_text()).body)] for name, path in modules.items()))
        output = subprocess.check_output([python, "-I", SIGNATURES.with_suffix(".py"), *modules], text=True)
        extend_table(SIGNATURES, (line.split() for line in output.splitlines() if " " in line))


if __name__ == "__main__":
    main(sys.argv[1])

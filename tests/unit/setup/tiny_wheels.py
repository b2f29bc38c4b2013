"""Builds minimal wheels. This file is also packed into one, as the build back end of the stand-in project.

It runs before anything is installed, so it may use only the standard library.
"""

import zipfile
from pathlib import Path

BACK_END = "tiny-back-end"
PROJECT = "bgplb"


def write_wheel(folder: Path, name: str, version: str, requires: tuple[str, ...] = (), module: str = "") -> Path:
    """A wheel in `folder` with one module that is named after it."""
    snake = name.replace("-", "_")
    info = f"{snake}-{version}.dist-info"
    needs = "".join(f"Requires-Dist: {requirement}\n" for requirement in requires)
    extras = "".join(f"Provides-Extra: {each.split('extra == ')[1][1:-1]}\n" for each in requires if "extra ==" in each)
    files = {
        f"{snake}.py": module or f"VERSION = {version!r}\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{extras}{needs}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: tiny\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{path},,\n" for path in [*files, f"{info}/RECORD"])
    path = folder / f"{snake}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for inside, text in files.items():
            archive.writestr(inside, text)
    return path


def build_wheel(folder: str, settings: object = None, metadata: object = None) -> str:
    """What pip calls (PEP 517): the project, which needs what the last line of its pyproject.toml says."""
    needs = Path("pyproject.toml").read_text().splitlines()[-1].removeprefix("# needs ")
    return write_wheel(Path(folder), PROJECT, "0", (needs,)).name


build_editable = build_wheel

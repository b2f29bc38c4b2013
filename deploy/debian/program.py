"""The `bgplb` package: a virtual environment in /usr/lib/bgplb, wireguard-go, commands and documentation."""

from __future__ import annotations

import gzip
import re
import shutil
from pathlib import Path

import contents
from contents import ROOT
from typer.completion import get_completion_script

from orchestrator.cli.main import COMPLETE_VAR, HELP
from orchestrator.cli.operate.config import config_model
from orchestrator.config.example import example_text

INSTALL_DIR = Path("usr/lib/bgplb")
PACKAGES = INSTALL_DIR / "lib" / f"python{contents.PYTHON}" / "site-packages"
COMMANDS = ("bgplb", "kubectl-bgplb")
PYVENV_CFG = f"home = /usr/bin\ninclude-system-site-packages = false\nversion = {contents.PYTHON}\n"
"""Content of pyvenv.cfg, which marks a directory as a virtual environment."""
LAUNCHER = f"""#!/{INSTALL_DIR}/bin/python3 -IB
from orchestrator.cli.main import main

main()
"""


def example(role: str) -> str:
    """A role's example configuration, as printed by `bgplb config example`."""
    return example_text(config_model(role), role)


def install(root: Path, folder: Path) -> None:
    """Install the package's files into `root`, using `folder` for temporary files."""
    contents.libraries(root / PACKAGES)
    contents.product(root / PACKAGES, folder)
    contents.compile_in(root, str(PACKAGES))
    contents.wireguard_go(root, INSTALL_DIR / "libexec")
    (root / INSTALL_DIR / "pyvenv.cfg").write_text(PYVENV_CFG)
    (root / INSTALL_DIR / "bin").mkdir()
    (root / INSTALL_DIR / "bin/python3").symlink_to(f"/usr/bin/python{contents.PYTHON}")
    (root / "usr/bin").mkdir()
    for name in COMMANDS:
        path = root / INSTALL_DIR / "bin" / name
        path.write_text(LAUNCHER)
        path.chmod(0o755)
        (root / "usr/bin" / name).symlink_to(Path("..") / INSTALL_DIR.relative_to("usr") / "bin" / name)
    (root / "etc/bgplb").mkdir(parents=True)
    _install_docs(root)


def _install_docs(root: Path) -> None:
    """Install bash completion, the man page, the manual, the changelog and the monitoring examples."""
    words = {"prog_name": "bgplb", "complete_var": COMPLETE_VAR, "shell": "bash"}
    ensure_parent(root / "usr/share/bash-completion/completions/bgplb").write_text(
        get_completion_script(**words) + "\n"
    )
    write_gzip(root / "usr/share/man/man1/bgplb.1.gz", to_man_page((ROOT / "docs/reference/cli.md").read_text()))
    documents = root / "usr/share/doc/bgplb"
    write_gzip(documents / "changelog.gz", (ROOT / "CHANGELOG.md").read_text())
    shutil.copytree(ROOT / "deploy/monitoring", documents / "examples")
    for page in (ROOT / "docs").rglob("*.md"):  # messages cite them as docs/NAME.md
        shutil.copyfile(page, ensure_parent(documents / page.relative_to(ROOT)))


def ensure_parent(path: Path) -> Path:
    """Create the parent directory and return `path`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def write_gzip(path: Path, text: str) -> None:
    """Write gzip-compressed text, as Debian policy requires for man pages."""
    ensure_parent(path).write_bytes(gzip.compress(text.encode(), mtime=0))


def to_man_page(page: str) -> str:
    """Convert the text of docs/reference/cli.md to a man(7) page."""
    sections = re.findall(r"^## ([^\n]+)\n\n```\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)
    lines = [".TH BGPLB 1", ".SH NAME", "bgplb \\- failover of public address pools between BGP gateways"]
    for title, text in [("DESCRIPTION", HELP.replace("\b\n", "")), *sections]:
        lines += [f".SH {title}", ".nf", text.replace("\\", "\\e").replace("-", "\\-").rstrip(), ".fi"]
    return re.sub(r"^(?='|\.(?![A-Za-z]{2}\b))", r"\\&", "\n".join(lines), flags=re.MULTILINE) + "\n"

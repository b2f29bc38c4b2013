"""Locates the systemd units, alert rules, dashboard and fail2ban action that every installation of bgplb carries."""

from pathlib import Path
from typing import Literal

_ROOT = Path(__file__).resolve().parents[1]


def resource_directory(name: Literal["systemd", "monitoring", "fail2ban"]) -> Path:
    """Return the directory with the files of `deploy/<name>`.

    Wheels and Debian packages install them under `bgplb_data` (see setup.py); a checkout uses them in place.
    """
    installed = _ROOT / "bgplb_data" / name
    return installed if installed.is_dir() else _ROOT / "deploy" / name

"""The package list and the version, which pyproject.toml cannot express.

`deploy/lab` is the package `bgplb_lab`; setuptools' automatic discovery cannot combine
such a mapping with discovery of the others, so both are put together here. The units, monitoring
files and fail2ban action are installed as `bgplb_data`, where `orchestrator.resources` finds them.
"""

from runpy import run_path

from setuptools import find_packages, setup

PRODUCT = ["fsm", "birdctl", "dataplane", "orchestrator"]
LAB = "deploy/lab"
DATA = {f"bgplb_data.{name}": f"deploy/{name}" for name in ("systemd", "monitoring", "fail2ban")}

setup(
    version=run_path("orchestrator/version.py")["build_version"](),
    packages=[
        *find_packages(".", include=[pattern for name in PRODUCT for pattern in (name, f"{name}.*")]),
        "bgplb_lab",
        *(f"bgplb_lab.{name}" for name in find_packages(LAB)),
        *DATA,
    ],
    package_dir={"bgplb_lab": LAB, **DATA},
)

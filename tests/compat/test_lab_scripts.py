"""`Programs.script` accepts the script names of earlier releases."""

from pathlib import Path

import pytest
from bgplb_lab.topology import LOCAL_PROGRAMS


@pytest.mark.parametrize(
    ("released", "current"),
    [
        ("ask", "echo_client"),
        ("floor", "route_monitor"),
        ("knock", "tcp_connect"),
        ("reach", "wait_reachable"),
        ("trace", "traceroute"),
    ],
)
def test_released_script_name_runs_the_current_script(released: str, current: str) -> None:
    *_, path, argument = LOCAL_PROGRAMS.script(released, released)
    assert Path(path).name == f"{current}.py" and Path(path).is_file()
    assert argument == released, "only the script's name is translated"
    assert LOCAL_PROGRAMS.script(name=released) == LOCAL_PROGRAMS.script(current)

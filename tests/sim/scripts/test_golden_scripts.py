"""Every script in this folder produces its golden output; `--rewrite` updates that output."""

from pathlib import Path

import pytest

from tests.sim.scripts.runner import ScriptRunner, format_block, read, run_script

FILES = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", FILES, ids=lambda p: p.stem)
def test_scenario_script_output_matches_its_golden_file(path: Path, request: pytest.FixtureRequest) -> None:
    answered = list(run_script(list(read(path))))
    if request.config.getoption("--rewrite", default=False):
        path.write_text("\n".join(format_block(block, output) for block, output in answered), encoding="utf-8")
        return
    for block, output in answered:
        assert output == block.expected, f"{path.name}: after {'; '.join(block.commands)}"
        assert "VIOLATION" not in output


def test_script_files_are_in_canonical_format() -> None:
    for path in FILES:
        text = "\n".join(format_block(block, block.expected) for block in read(path))
        assert path.read_text(encoding="utf-8") == text, path.name


def test_scenario_script_block_without_an_output_separator_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "broken.txt"
    path.write_text("reconcile\n")
    with pytest.raises(ValueError, match="has no line ----"):
        list(read(path))


@pytest.mark.parametrize("command", ["dance", "gateway gw-a dance"])
def test_scenario_script_runner_rejects_an_unknown_command_or_fault(command: str) -> None:
    with pytest.raises(ValueError, match=r"no (command|fault)"):
        ScriptRunner().execute(command)

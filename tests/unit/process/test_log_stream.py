"""The log stream never blocks or raises, and reports dropped lines."""

import fcntl
import json
import os
from collections.abc import Iterator
from io import FileIO

import pytest

from orchestrator.process.log import LossyStream

SMALL = 8192


@pytest.fixture
def pipe() -> Iterator[tuple[FileIO, int]]:
    """(reader, writer) of a pipe that holds two pages."""
    read, write = os.pipe()
    with FileIO(read) as reader, FileIO(write, "w") as writer:
        fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, SMALL)
        os.set_blocking(read, False)
        yield reader, write


def drained(reader: FileIO) -> list[str]:
    return (reader.read(1 << 20) or b"").decode().splitlines()


def test_log_stream_passes_lines_through_unchanged(pipe: tuple[FileIO, int]) -> None:
    reader, writer = pipe
    stream = LossyStream(writer)
    assert stream.write("one\n") == 4
    stream.write("zwei \u00fc\n")
    assert drained(reader) == ["one", "zwei \u00fc"]
    assert stream.lost == 0


def test_log_stream_drops_lines_when_full_and_reports_the_count(pipe: tuple[FileIO, int]) -> None:
    reader, writer = pipe
    stream = LossyStream(writer)
    for number in range(100):
        stream.write(f"{number:099}\n")
    lost = stream.lost
    assert lost > 0, "a hundred lines of a hundred bytes do not fit"
    taken = drained(reader)
    assert [int(line) for line in taken] == list(range(100 - lost)), "what was taken is whole and in order"
    stream.write("again\n")
    notice, line = drained(reader)
    assert json.loads(notice) == {"event": "lines of the log were lost", "lines": lost, "level": "warning"}
    assert (line, stream.lost) == ("again", 0)


def test_log_line_longer_than_the_pipe_is_cut_and_the_next_is_intact(pipe: tuple[FileIO, int]) -> None:
    reader, writer = pipe
    stream = LossyStream(writer)
    stream.write("x" * (3 * SMALL) + "\n")
    assert stream.lost == 1
    stream.write("nothing of this is taken\n")
    (torn,) = drained(reader)
    assert set(torn) == {"x"}
    stream.write("next\n")
    assert drained(reader) == ["", '{"event":"lines of the log were lost","lines":2,"level":"warning"}', "next"]


def test_log_stream_tolerates_a_closed_reader(pipe: tuple[FileIO, int]) -> None:
    reader, writer = pipe
    reader.close()
    stream = LossyStream(writer)
    stream.write("to nobody\n")
    stream.write("to nobody\n")
    assert stream.lost == 2


def test_log_stream_tolerates_a_full_disk() -> None:
    with open("/dev/full", "wb", buffering=0) as full:
        stream = LossyStream(full.fileno())
        stream.write("nothing fits\n")
        assert stream.lost == 1

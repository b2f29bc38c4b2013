"""The control protocol, byte by byte."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from birdctl.errors import ProtocolError
from birdctl.protocol import Line, Parser, Reply
from birdctl.replies import Code, is_refusal
from tests.support.shares import given_in_shares

STREAM = (
    b"0001 BIRD 2.0.12 ready.\n"
    b"2002-Name       Proto\n1002-bgplb_device Device\n bgplb_bfd  BFD\n0000 \n"
    b"+async line, after echo\n"
    b"0002-Reading configuration from bird.conf\n8002 /x/bird.conf:3:7 syntax error\n"
    b"0013 \n"
)
REPLIES = [
    Reply(1, (Line(1, "BIRD 2.0.12 ready."),)),
    Reply(
        0,
        (
            Line(2002, "Name       Proto"),
            Line(1002, "bgplb_device Device"),
            Line(1002, "bgplb_bfd  BFD"),
            Line(0, ""),
        ),
    ),
    Reply(8002, (Line(2, "Reading configuration from bird.conf"), Line(8002, "/x/bird.conf:3:7 syntax error"))),
    Reply(13, (Line(13, ""),)),
]


def test_bird_parser_reads_a_whole_stream() -> None:
    parser = Parser()
    assert parser.feed(STREAM) == REPLIES
    assert parser.idle


def test_bird_parser_fed_bytewise_emits_each_reply_at_its_last_byte() -> None:
    parser = Parser()
    found: list[Reply] = []
    for position in range(len(STREAM)):
        fresh = parser.feed(STREAM[position : position + 1])
        assert not fresh or STREAM[position : position + 1] == b"\n"
        found += fresh
    assert found == REPLIES


@given(st.lists(st.integers(min_value=0, max_value=len(STREAM)), max_size=12))
def test_bird_parser_is_independent_of_chunk_boundaries(cuts: list[int]) -> None:
    parser = Parser()
    edges = [0, *sorted(cuts), len(STREAM)]
    found = [reply for begin, end in itertools.pairwise(edges) for reply in parser.feed(STREAM[begin:end])]
    assert found == REPLIES


_texts = st.text(st.characters(codec="utf-8", exclude_categories=("Cc", "Cs")), max_size=40)


@given_in_shares(
    st.lists(st.tuples(st.integers(0, 9999), _texts, st.booleans()), min_size=1, max_size=8), st.integers(1, 7)
)
def test_bird_parser_round_trips_arbitrary_reply_lines(rows: list[tuple[int, str, bool]], step: int) -> None:
    """The lines include continuations, and arrive in chunks of any size."""
    raw = b""
    expected: list[Line] = []
    for index, (code, text, continued) in enumerate(rows):
        last = index == len(rows) - 1
        if continued and expected and not last:
            raw += f" {text}\n".encode()
            expected.append(Line(expected[-1].code, text))
        else:
            raw += f"{code:04d}{' ' if last else '-'}{text}\n".encode()
            expected.append(Line(code, text))
    parser = Parser()
    found = [reply for begin in range(0, len(raw), step) for reply in parser.feed(raw[begin : begin + step])]
    assert found == [Reply(expected[-1].code, tuple(expected))]


@given(st.binary(max_size=200))
def test_bird_parser_raises_only_protocol_error_on_arbitrary_bytes(data: bytes) -> None:
    parser = Parser(max_line_bytes=64, max_reply_bytes=128)
    try:
        replies = parser.feed(data)
    except ProtocolError:
        with pytest.raises(ProtocolError):
            parser.feed(b"0000 \n")
    else:
        assert all(reply.lines[-1].code == reply.code for reply in replies)


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b" continued\n", "continuation"),
        (b"hello\n", "without a code"),
        (b"000x text\n", "without a code"),
        (b"0000\n", "without a code"),
        (b"0000_text\n", "without a code"),
        (b"SSH-2.0-OpenSSH_9.2p1\r\n", "without a code"),
        (b"\n", "without a code"),
        (b"0000-" + b"x" * 64 + b"\n", "line of more than 64"),
        (b"x" * 65, "line of more than 64"),
        (b"1000-0123456789\n" * 9, "reply of more than 128"),
    ],
)
def test_bird_parser_rejects_malformed_input(data: bytes, says: str) -> None:
    parser = Parser(max_line_bytes=64, max_reply_bytes=128)
    with pytest.raises(ProtocolError, match=says):
        parser.feed(data)


def test_bird_parser_size_limit_applies_per_reply() -> None:
    parser = Parser(max_line_bytes=64, max_reply_bytes=128)
    assert sum(len(parser.feed(b"0000 0123456789\n")) for _ in range(100)) == 100


def test_bird_reply_selects_lines_by_code() -> None:
    (reply,) = Parser().feed(b"0011-a: enabled\n0010-b: already enabled\n0000 \n")
    assert reply.texts(Code.ENABLED) == ("a: enabled",)
    assert reply.has(Code.ALREADY_ENABLED)
    assert not reply.refused


def test_only_bird_error_codes_and_the_shutdown_code_count_as_refusals() -> None:
    refusals = {code for code in Code if is_refusal(code)}
    assert refusals == {code for code in Code if code >= 8000} | {Code.SHUTTING_DOWN}

"""Compact echo requests, with a socket that answers each one."""

from unittest.mock import Mock

from dataplane.probe.icmp import EchoSocket


def test_reply_gets_its_whole_number_across_a_wrap_and_another_sockets_is_ignored(monkeypatch):
    raw = Mock()
    monkeypatch.setattr(EchoSocket, "_open", lambda *_: raw)
    ours, other = EchoSocket(None, "192.0.2.1"), EchoSocket(None, "192.0.2.1")
    ours.compact = other.compact = True
    for sock, number in ((ours, 0x1FFFF), (other, 0x20000), (ours, 0x20001)):
        sock.send("192.0.2.1", number)
    replies = [b"\x45" + bytes(20) + call.args[0][1:] for call in raw.sendto.call_args_list]
    raw.recvfrom.side_effect = [*((reply, ("192.0.2.1", 0)) for reply in replies), BlockingIOError]
    numbers = []
    ours.receive(lambda number, _sender: numbers.append(number))
    assert (numbers, len(replies[0])) == ([0x1FFFF, 0x20001], 32)

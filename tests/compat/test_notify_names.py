"""The notifier's names and calls as of 0.4.0."""

from types import SimpleNamespace

from orchestrator.notify import sender
from orchestrator.notify.events import Event
from orchestrator.notify.servers.evidence import Evidence, Layout
from orchestrator.notify.state import Delivery, QueuedEvent, State


def test_the_state_still_takes_a_receivers_name():
    event = Event("id", "change", "", "orch-1", "OUTAGE", "OK", "")
    state = State(queue=(QueuedEvent(event, 0, ("mail", "chat")),))
    assert state.after_attempt("mail", "id", "timed out", 5).waiting_for(receiver="mail") == [event]
    sent = state.after_attempt("mail", "id", "", 5)
    assert (sent.waiting_for("mail"), sent.waiting_for("chat"), sent.deliveries) == ([], [event], {"mail": Delivery(5)})
    dropped = sent.after_attempt("chat", event_id="id", error="rejected", now_ms=6, drop=True)
    assert (dropped.queue, dropped.deliveries["chat"].dropped) == ((), 1)


def test_the_evidence_still_gives_damped_states():
    evidence = Evidence(Layout(), None, SimpleNamespace(now=iter(range(99)).__next__))
    evidence.heard = lambda _cache: {"a": True, "b": False, "c": None}
    assert [evidence.states(None)["a"] for _ in range(30)] == ["settling"] * 30
    assert evidence.states(None) == {"a": "up", "b": "down", "c": "unknown"}


def test_the_sender_still_has_its_constants():
    assert (sender.WEBHOOK, sender.REJECTION_STATUSES) == ("JSON webhook", (400, 413, 422))
    assert sender.UNKNOWN_URL == "not a valid URL of a supported service"

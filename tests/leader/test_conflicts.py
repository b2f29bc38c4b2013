"""How the leader recognises a transaction conflict."""

from fsm.pool.effects import Failed, FailureKind
from orchestrator.leader.transactions import GUARD_FAILED, is_conflict


def test_conflict_is_read_from_the_flag_and_from_the_reason_only_without_one() -> None:
    def failed(reason: str, conflict: bool | None) -> Failed:
        return Failed("pool/web", 1, 1, FailureKind.RETRYABLE, reason, conflict)

    assert is_conflict(failed("other words", True))
    assert not is_conflict(failed(GUARD_FAILED, False))
    assert is_conflict(failed("transaction conflict: concurrent write or leadership lost", None))
    assert not is_conflict(failed("etcd is down", None))

"""Completes what releases before 0.7.0 wrote to Services and NetworkEgressPolicies."""

from orchestrator.kube.services.service import ADDRESSES_ANNOTATION, Service


def has_unmarked_pin(service: Service) -> bool:
    """Whether only the field manager shows that bgplb requested the Service's address, which an export loses."""
    return ADDRESSES_ANNOTATION in service.ours and not service.marked


def missing_assignment_time_ms(created_ms: int, restored_ms: int, now_ms: int) -> int:
    """Return the time of an assignment that a policy's status has without one, or 0 if etcd's assignment counts.

    It is taken to be as recent as etcd's restore. That holds only for a policy that existed then, and a restore with
    a future date would undo every reassignment.
    """
    return restored_ms if created_ms < restored_ms <= now_ms else 0

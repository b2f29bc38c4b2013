"""Builds Kubernetes conditions. The API server accepts one only after `stamped`, so none lacks its generation."""

from orchestrator.kube.api.resources import Json

MAX_MESSAGE_BYTES = 32_768
"""The API server refuses the whole status if one message is longer."""
_CUT_MARK = " ..."


def condition(type_: str, holds: bool | None, reason: str, message: str) -> Json:
    """Build a condition that is not stamped yet. Its status is Unknown if `holds` is None."""
    return {"type": type_, "status": "Unknown" if holds is None else str(holds), "reason": reason, "message": message}


def stamped(entry: Json, generation: int, since: str) -> Json:
    """Complete a condition for writing. `kubectl wait` ignores one whose generation is below its object's."""
    message = entry["message"]
    if len(encoded := message.encode()) > MAX_MESSAGE_BYTES:
        message = encoded[: MAX_MESSAGE_BYTES - len(_CUT_MARK)].decode(errors="ignore") + _CUT_MARK
    return entry | {"message": message, "observedGeneration": generation, "lastTransitionTime": since}

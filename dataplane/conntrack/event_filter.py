"""The socket filter that discards, in the kernel, the conntrack events that sync does not need. No I/O."""

import socket

from dataplane.conntrack import wire
from dataplane.host.socket_filter import ALL, IS, LOAD_2, LOAD_4, NOTHING, RETURN, Instruction

_TYPE_OFFSET, _PORT_ID_OFFSET, _ATTRIBUTES_OFFSET = 4, 12, 20
_SET_A, _SET_X, _A_TO_X, _LOAD_1_AT_X = 0x00, 0x01, 0x07, 0x50
_FIND, _FIND_NESTED = 0xFFFFF00C, 0xFFFFF010
"""SKF_AD_NLATTR and SKF_AD_NLATTR_NEST: the offset of attribute X, at or within offset A, or 0 if there is none."""
_PATH_TO_STATE = (_FIND, 4), (_FIND_NESTED, 1), (_FIND_NESTED, 1)
"""CTA_PROTOINFO, CTA_PROTOINFO_TCP and CTA_PROTOINFO_TCP_STATE."""
_FIN_WAIT = 4
_ACCEPT, _DISCARD = (RETURN, 0, 0, ALL), (RETURN, 0, 0, NOTHING)


def event_filter(own_port_id: int) -> list[Instruction]:
    """Return a filter that discards the events of our own writes, and that of a TCP connection's first FIN.

    Reading the former would cost a standby as much as the writes. The latter is replaced by the event of its ACK, and
    until then a replica that is still established carries the connection just as well.
    """
    steps = [(LOAD_4, 0, 0, _PORT_ID_OFFSET), (IS, 0, 1, socket.htonl(own_port_id)), _DISCARD]
    steps += (LOAD_2, 0, 0, _TYPE_OFFSET), (IS, 1, 0, socket.htons(wire.NEW)), _ACCEPT
    steps.append((_SET_A, 0, 0, _ATTRIBUTES_OFFSET))
    for search, attribute in _PATH_TO_STATE:
        steps += (_SET_X, 0, 0, attribute), (LOAD_4, 0, 0, search), (IS, 0, 1, 0), _ACCEPT
    return [*steps, (_A_TO_X, 0, 0, 0), (_LOAD_1_AT_X, 0, 0, 4), (IS, 0, 1, _FIN_WAIT), _DISCARD, _ACCEPT]

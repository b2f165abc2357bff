"""The old name of `comity.node.signing.hand`, for programs that were written with it."""

from comity.node.clock import DAY_S as DAY_S  # noqa: PLC0414  it was in this module
from comity.node.signing.hand import *  # noqa: F403  all of its names
from comity.protocol.spelling import whole_pattern as _whole_pattern


def whole_pattern(member: str, text: str) -> str:
    """The old order of the arguments of `comity.protocol.spelling.whole_pattern`."""
    return _whole_pattern(text, member=member)

"""Resolves `--coalition` and `COMITY_COALITION` to one of a node's coalitions.

The CLI chooses among the coalitions in the node directory, and a running node chooses among those that it has loaded.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.protocol.errors import ConfigError

COALITION_HEADER: Final = "Comity-Coalition"
"""The HTTP request header that selects a coalition, by percent-encoded name or by ID."""
COALITION_VARIABLE: Final = "COMITY_COALITION"
"""Environment variable: the name or ID of the coalition to use if the node belongs to more than one."""
AMBIGUOUS_COALITION_CODE: Final = "coalition_missing"
UNKNOWN_COALITION_CODE: Final = "not_a_member"
COALITIONS_MAX: Final = 64
"""The maximum number of coalitions in one node directory. Each needs a store with two open connections, and a stream to
each of its peers.
"""
ID_PREFIX_LENGTH_MIN: Final = 6
"""The minimum length of an ID prefix that selects a coalition."""

MembershipStatus: TypeAlias = Literal["member", "left", "succeeded"]
"""An organization's status in a coalition. `succeeded` means that the node directory also contains the coalition's
successor.
"""


class AmbiguousCoalitionError(RequestRefusedError, ConfigError):
    """More than one coalition matches, so the caller must specify which one to use."""


@dataclass(frozen=True, slots=True)
class CoalitionMembership:
    """A coalition in a node directory, with the organization's status in it. `coalition` is the ID in hex."""

    name: str
    coalition: str
    part: MembershipStatus = "member"


def filter_active_coalitions(coalitions: Sequence[CoalitionMembership]) -> list[CoalitionMembership]:
    """Return the coalitions that the organization still belongs to. If it has left them all, return them all."""
    return [entry for entry in coalitions if entry.part == "member"] or list(coalitions)


def select_coalition(coalitions: Sequence[CoalitionMembership], named: str = "") -> CoalitionMembership:
    """Return the coalition with the given name or ID prefix, or the only candidate if `named` is empty.

    Raises:
        `RequestRefusedError`: with the code `not_a_member` if no coalition matches, or `coalition_missing` if several
            match.
    """
    is_id = len(named) >= ID_PREFIX_LENGTH_MIN
    matches = [
        entry
        for entry in coalitions
        if named in ("", entry.name) or (is_id and entry.coalition.startswith(named))
    ]
    if not matches:
        detail = (
            f"Its coalitions are: {format_coalition_list(coalitions)}."
            if coalitions
            else "It has not joined any coalition yet."
        )
        raise RequestRefusedError(
            UNKNOWN_COALITION_CODE,
            f"This node is not in a coalition named {named!r:.80}. {detail}",
            409,
            "To list its coalitions, run: comity coalition list",
        )
    first, *others = filter_active_coalitions(matches)
    if others:
        message = f"More than one coalition matches: {format_coalition_list([first, *others])}."
        hint = f"Choose one with --coalition NAME or the {COALITION_VARIABLE} environment variable."
        raise AmbiguousCoalitionError("coalition_missing", message, 409, hint)
    return first


def get_coalition_label(entry: CoalitionMembership, coalitions: Sequence[CoalitionMembership]) -> str:
    """Return the `--coalition` value that selects a given coalition, which is normally the coalition's name.

    If the name could select a different coalition with the same name, a prefix of the coalition's ID is returned
    instead.
    """
    same_name = filter_active_coalitions([other for other in coalitions if other.name == entry.name])
    return entry.name if same_name == [entry] else entry.coalition[:16]


def format_coalition_list(coalitions: Sequence[CoalitionMembership]) -> str:
    labels = ((entry.name, get_coalition_label(entry, coalitions)) for entry in coalitions)
    return format_truncated_list(
        [
            name if name == coalition_label else f"{coalition_label} ({name})"
            for name, coalition_label in labels
        ]
    )

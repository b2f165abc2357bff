"""Resolves `--coalition` and `COMITY_COALITION`. Commands choose among a home's files, the node among its cores."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.protocol.errors import ConfigError

COALITION_HEADER: Final = "Comity-Coalition"
"""The header of a request that names a coalition, by its name in percent-encoding or by its id."""
COALITION_VARIABLE: Final = "COMITY_COALITION"
"""Environment variable: the name or ID of the coalition to use if the node belongs to more than one."""
AMBIGUOUS_COALITION_CODE: Final = "coalition_missing"
UNKNOWN_COALITION_CODE: Final = "not_a_member"
COALITIONS_MAX: Final = 64
"""Coalitions of one home. Each has a store with two open connections, and a stream to each of its peers."""
ID_PREFIX_LENGTH_MIN: Final = 6
"""The shortest beginning of an id that names a coalition."""

MembershipStatus: TypeAlias = Literal["member", "left", "succeeded"]
"""The part that an organization has in a coalition. `succeeded`: the home also has the successor of the coalition."""


class AmbiguousCoalitionError(RequestRefusedError, ConfigError):
    """Several coalitions could be meant."""


@dataclass(frozen=True, slots=True)
class CoalitionMembership:
    """One coalition of a home. `coalition` is its id in hex."""

    name: str
    coalition: str
    part: MembershipStatus = "member"


def filter_active_coalitions(coalitions: Sequence[CoalitionMembership]) -> list[CoalitionMembership]:
    """The coalitions that the organization takes part in, or else all."""
    return [entry for entry in coalitions if entry.part == "member"] or list(coalitions)


def select_coalition(coalitions: Sequence[CoalitionMembership], named: str = "") -> CoalitionMembership:
    """The coalition with a name or an id, or the only one if none is named.

    Raises:
        Refused: `not_a_member`: no coalition has the name; `coalition_missing`: several could be meant.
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
    """The word that chooses a coalition: its name, or the beginning of its id if the name would choose another."""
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

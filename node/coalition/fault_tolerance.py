"""How many faults a coalition tolerates, in words."""

from __future__ import annotations

from typing import Final

from comity.attestation.authority.epochs import faults_tolerated, quorum_of

SOLO: Final = 1
FAULTLESS_MAX: Final = 3
"""Coalitions of two and three work and tolerate no fault."""


def tolerance(members: int, quorum: int = 0) -> str:
    """How many faults a coalition of that size tolerates, in words.

    Args:
        quorum: votes that its epoch requires, if it requires more than its size does.
    """
    if members == SOLO:
        return "a coalition of one decides by itself; to work with partners, found a second coalition"
    if members <= FAULTLESS_MAX:
        return (
            f"a coalition of {members} works and tolerates no fault: "
            "every member has to be up and honest for a decision"
        )
    faults = faults_tolerated(members)
    if quorum > quorum_of(members):
        down = members - quorum
        return (
            f"a coalition of {members} asks for {quorum} votes, more than the {quorum_of(members)} that its size"
            f" asks for: it tolerates {_members_phrase(faults, 'that lies', 'that lie')}, and decides with at most"
            f" {_members_phrase(down, 'down', 'down')}"
        )
    what = _members_phrase(faults, "that lies or is down", "that lie or are down")
    return f"a coalition of {members} decides with {quorum_of(members)} votes and tolerates {what}"


def absence_tolerated(members: int, quorum: int = 0) -> str:
    """How many members may be offline while sites still answer questions."""
    if absent := members - max(quorum, quorum_of(members)):
        return (
            f"Sites answer questions while at most {absent} of the {members} members"
            f" {'is' if absent == 1 else 'are'} absent."
        )
    return f"A coalition of {members} tolerates no absent member: sites answer questions only while all nodes run."


def _members_phrase(count: int, one: str, several: str) -> str:
    return f"{count} member{'' if count == 1 else 's'} {one if count == 1 else several}"

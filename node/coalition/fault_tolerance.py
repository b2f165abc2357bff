"""Formats messages that explain how many dishonest or offline members a coalition can tolerate."""

from __future__ import annotations

from typing import Final

from comity.attestation.authority.epochs import compute_fault_tolerance, compute_quorum_size

SOLO: Final = 1
NO_TOLERANCE_MEMBERS_MAX: Final = 3
"""Coalitions of two or three members work, but tolerate no faults."""


def describe_fault_tolerance(members: int, quorum: int = 0) -> str:
    """Describe how many dishonest or offline members a coalition of the given size tolerates.

    Args:
        quorum: the number of votes that the epoch requires, if that is more than the default for its size.
    """
    if members == SOLO:
        return (
            "a single-member coalition makes its own decisions; to work with partners, create a second"
            " coalition"
        )
    if members <= NO_TOLERANCE_MEMBERS_MAX:
        return (
            f"a coalition of {members} members has no fault tolerance, so every decision requires all"
            " members to be online and honest"
        )
    faults = compute_fault_tolerance(members)
    if quorum > compute_quorum_size(members):
        offline = members - quorum
        return (
            f"a coalition of {members} members that requires {quorum} votes instead of the default"
            f" {compute_quorum_size(members)} tolerates"
            f" {_format_member_count(faults, 'that is dishonest', 'that are dishonest')} and can make decisions"
            f" with at most {_format_member_count(offline, 'offline', 'offline')}"
        )
    tolerated = _format_member_count(faults, "that is dishonest or offline", "that are dishonest or offline")
    return (
        f"a coalition of {members} members needs {compute_quorum_size(members)} votes for a decision and tolerates"
        f" {tolerated}"
    )


def describe_pooling_availability(members: int, quorum: int = 0) -> str:
    """Describe how many members can be offline before sites can no longer respond to pooled queries."""
    if absent := members - max(quorum, compute_quorum_size(members)):
        return (
            f"Sites can respond to pooled queries as long as no more than {absent} of the {members} members"
            f" {'is' if absent == 1 else 'are'} offline."
        )
    return (
        f"In a coalition of {members}, sites can respond to pooled queries only while every member's node is"
        " running."
    )


def _format_member_count(count: int, singular: str, plural: str) -> str:
    return f"{count} member{'' if count == 1 else 's'} {singular if count == 1 else plural}"

"""Defines the API types for confirmations of a list's lost entries and exempt exports. None contains a person's ID."""

from __future__ import annotations

from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class ListLoss:
    """An unconfirmed change in which an opt-out list became empty, or lost more entries than its policy allows."""

    asset: str
    """The list's fully qualified asset ID."""
    change: str
    """The ID with which to confirm the change. It is different if the list loses other entries."""
    generation: int
    """The version of the list that lacks the entries."""
    earlier_generation: int
    """The version that had the entries. If exports used different versions, this is the one that lost the most."""
    earlier_entries: int
    """The number of entries in the earlier version."""
    lost: int
    """The number of those entries that are missing. All of them count as missing if `is_compared` is false."""
    is_compared: bool
    """Whether the node could compare the two versions."""
    message: str
    """A human-readable description of the change."""
    command: str
    """The command that confirms the change."""
    exports: list[str] = field(default_factory=list[str])
    """The IDs of the exports whose latest version was written without the entries, which may be back by now."""


@dataclass(frozen=True, slots=True)
class ListConfirmationRequest:
    """An operator's confirmation that entries were removed from an opt-out list intentionally."""

    asset: str
    change: str
    """The ID of the change that the operator reviewed."""


@dataclass(frozen=True, slots=True)
class ListExemption:
    """An operator's confirmation that a list doesn't apply to an export, although it filters a similar one."""

    asset: str
    """The list's name. In a response, it is the fully qualified asset ID, as is `export`."""
    export: str

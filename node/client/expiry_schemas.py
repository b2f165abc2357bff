"""Defines the API types for expiring items, such as credentials, and for a node's health problems."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, TypedDict

ExpiringItemKind: TypeAlias = Literal[
    "certificate",
    "credential",
    "token",
    "offer",
    "consent",
    "waiver",
    "agreement",
    "review",
    "reference",
    "recognition",
]
_DAY_S: Final = 86_400
EXPIRY_WARNING_S: Final = 14 * _DAY_S
"""How long before an item expires that steps and the node's health check start to warn. This leaves time to renew the
item even over a vacation.
"""
RENEWAL_WINDOW_S: Final = 30 * _DAY_S
"""`comity renew` renews items that expire within this time. The health check also starts to warn about a certificate at
this point.
"""
SHORT_LIFETIME_S: Final = 7 * _DAY_S
"""An item with a shorter lifetime is meant for a single task or is renewed automatically, so it triggers no warning."""
FREE_BYTES_MIN: Final = 64 * 1_048_576
"""The minimum free disk space. With less, a day of votes may not fit, and a node that can't write stops."""
FREE_BYTES_WARN: Final = 1_024 * 1_048_576


@dataclass(frozen=True, slots=True)
class ExpiringItem:
    """An item that will expire or has expired, and that has not been revoked or renewed."""

    id: str
    """The ID of its record, or a digest of its name and expiration time."""
    kind: ExpiringItemKind
    """The kind of item."""
    name: str
    """The subject, worker, table, data class, or assets that it applies to."""
    what: str
    """A human-readable description of the item."""
    member: str
    """The organization that can renew it."""
    began: int
    """When it became valid."""
    ends: int
    """When it expires or expired."""
    coalition: str = ""
    """The ID of its coalition. Empty for a worker's token."""
    record: str = ""
    """Its signed record in base64, if it has one. Included only in the full list of expiring items."""
    needs_key: Literal["organization", "holder", ""] = ""
    """The key needed to renew it: the organization's key, or the key of a delegator, reviewer, or approver."""
    is_default: bool = False
    """Whether `comity renew` renews it by default."""
    is_noticed: bool = True
    """False if its warnings were silenced or it applies to code that has been replaced. Only steps that need it then
    warn.
    """
    obstacle: str = ""
    """Why `comity renew` cannot renew it, and what to do instead."""

    @property
    def is_short_lived(self) -> bool:
        """Whether this expiring item, such as a credential, has too short a lifetime to warrant an expiry warning.

        This is always false for the items that `comity renew` renews by default. Those items include the node's
        certificate and credential, without which no step can run.
        """
        return self.ends - self.began < SHORT_LIFETIME_S and not self.is_default

    def is_due(self, now: int, within_s: int = EXPIRY_WARNING_S) -> bool:
        """Check whether the item has expired or will expire within `within_s` seconds.

        An item is never due during the first half of its lifetime.
        """
        return self.ends - now <= min(within_s, (self.ends - self.began) // 2)


class HealthProblem(TypedDict):
    """A problem detected by a running node."""

    check: str
    """The `comity node doctor` check that it belongs to."""
    verdict: Literal["warning", "wrong"]
    """`wrong` if the problem causes steps to fail."""
    about: str
    """The affected member, subject, or name. May be empty."""
    sentence: str
    """A human-readable description of the problem."""
    command: str
    """A command that helps resolve the problem. May be empty."""

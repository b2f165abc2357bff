"""The forms about time: the things that end, such as credentials, and the problems of a node's health."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, TypedDict

EndingKind: TypeAlias = Literal[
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
NOTICE_S: Final = 14 * _DAY_S
"""Steps and the node's health warn for so long before an end: time enough to renew, even over a holiday."""
RENEWAL_S: Final = 30 * _DAY_S
"""`comity renew` renews what ends so soon. The health warns of a certificate from then on."""
MADE_TO_END_S: Final = 7 * _DAY_S
"""A shorter life is for one piece of work, or a program renews it. Nobody gets a notice."""
FREE_BYTES_MIN: Final = 64 * 1_048_576
"""A node that cannot write stops. With less free space, a day of votes may not fit."""
FREE_BYTES_WARN: Final = 1_024 * 1_048_576


@dataclass(frozen=True, slots=True)
class Ending:
    """Something that ends or has ended, that nobody has revoked, and that has no successor."""

    id: str
    """The id of its record, or a digest of its name and end."""
    kind: EndingKind
    """Its kind."""
    name: str
    """Its subject, worker, table, data class or assets."""
    what: str
    """A phrase for people, such as "the credential of officer/1"."""
    member: str
    """The organization that can renew it."""
    began: int
    """When it began."""
    ends: int
    """When it ends, or has ended."""
    coalition: str = ""
    """The id of its coalition; empty for a worker's token."""
    record: str = ""
    """Its signed record in base64, if it has one. Only the list of all endings has it."""
    needs_key: Literal["organization", "holder", ""] = ""
    """The key that signs its successor: the organization's, or that of a delegator, reviewer or approver."""
    is_default: bool = False
    """Whether `comity renew` renews it without being told."""
    is_noticed: bool = True
    """False if somebody lets it end, or if it is for code that has been replaced. Only steps that need it warn."""
    obstacle: str = ""
    """Why `comity renew` cannot renew it, and what helps instead."""

    @property
    def is_made_to_end(self) -> bool:
        """Whether its life is too short for a notice. No step runs without the node's certificate and credential."""
        return self.ends - self.began < MADE_TO_END_S and not self.is_default

    def is_due(self, now: int, within_s: int = NOTICE_S) -> bool:
        """Whether it has ended, or ends soon. The first half of a short life gets no notice."""
        return self.ends - now <= min(within_s, (self.ends - self.began) // 2)


class HealthProblem(TypedDict):
    """A problem that a running node sees."""

    check: str
    """The check of `comity node doctor` that it belongs to."""
    verdict: Literal["warning", "wrong"]
    """`wrong` if steps fail because of it."""
    about: str
    """The member, subject or name that it is about; may be empty."""
    sentence: str
    """The problem, for people."""
    command: str
    """A command that helps; may be empty."""

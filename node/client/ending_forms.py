"""The forms about time: the things that end, such as credentials, and the problems of a node's health."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, TypedDict

from comity.node.clock import DAY_S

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
NOTICE_S: Final = 14 * DAY_S
"""Steps and the node's health warn for so long before an end: time enough to renew, even over a holiday."""
RENEWAL_S: Final = 30 * DAY_S
"""`comity renew` renews what ends so soon. The health warns of a certificate from then on."""
MADE_TO_END_S: Final = 7 * DAY_S
"""A shorter life is for one piece of work, or a program renews it. Nobody gets a notice."""


@dataclass(frozen=True, slots=True)
class Ending:
    """Something that ends or has ended, that nobody has revoked, and that has no successor."""

    id: str
    kind: EndingKind
    name: str
    """Its subject, worker, table, data class or assets."""
    what: str
    """A phrase for people, such as "the credential of officer/1"."""
    member: str
    began: int
    ends: int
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

    def is_due(self, now: int, within_s: int = NOTICE_S) -> bool:
        """Whether it has ended, or ends soon. The first half of a short life gets no notice."""
        return self.ends - now <= min(within_s, (self.ends - self.began) // 2)


class HealthProblem(TypedDict):
    """A problem that a running node sees."""

    check: str
    """The check of `comity node doctor` that it belongs to."""
    verdict: Literal["warning", "wrong"]
    about: str
    """The member, subject or name that it is about; may be empty."""
    sentence: str
    command: str
    """A command that helps; may be empty."""

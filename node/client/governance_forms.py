"""Defines the requests and answers for governed assets, copies, deletions, policy trials, proposals, invitations.

They ask which assets policy covers, and whether a member may get a copy of a version. They try the policies of a draft,
and propose the next epoch. `governance_answers` has the answers for people who look.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Literal

import msgspec

from comity.node.client.forms import StepForm, TermForm
from comity.protocol.limits import INT_MAX


@dataclass(frozen=True, slots=True)
class GovernedForm:
    """The member that runs the node, and the patterns of the assets that its signed policy covers.

    `namespaces` are the first parts of the whole ids of the member's own assets. `observed` are the patterns of the
    assets in audit mode, as `Observed` has them.
    """

    member: str
    patterns: list[str]
    namespaces: list[str] = field(default_factory=list[str])
    observed: list[str] = field(default_factory=list[str])


EVERYBODY = "*"
"""Stands for every other member, in a form: everybody who can read a shared location."""


@dataclass(frozen=True, slots=True)
class ReleaseForm:
    """A version of this organization, and a member that would get a copy of it, or `EVERYBODY`."""

    actuation: str
    member: str
    copying: bool = False
    """The copy is made if it is allowed. The node then records the release first."""
    sealed: bool = False
    """The file that would be copied is sealed. Otherwise a version that policy seals is not copied."""


def copy_codes(causes: Iterable[TermForm]) -> list[str]:
    """The codes of a refused copy. One of them begins with `copy_`, which tells it from a refused step."""
    codes = {cause.code for cause in causes}
    return sorted(codes if any(code.startswith("copy_") for code in codes) else {*codes, "copy_undecided"})


@dataclass(frozen=True, slots=True)
class ApprovedCopy:
    """A recipient, and the id and the digest of a version that is approved for it."""

    to: str
    version: str
    digest: str


@dataclass(frozen=True, slots=True)
class KeptResults:
    """The versions of one partition that a store keeps, because a release asks for the approval of each version.

    `version` is the id of the newest version. `digests` are those of the versions that wait or were copied last.
    `approved` has the newest version first.
    """

    asset: str
    partition: str
    version: str
    digests: list[str]
    approved: list[ApprovedCopy]


@dataclass(frozen=True, slots=True)
class OldVersion:
    """An own version that a withdrawal has put out of date.

    `is_deleted`: its deletion in the place that was asked for is on record. `may_be_replaced`: its asset may have been
    written since without a record. `copied_to`: the members, or `*`, whose locations got a copy by the node's records.
    `media_type` tells a file from a table in a database.
    """

    asset: str
    partition: str
    generation: int
    actuation: str
    digest: str
    is_deleted: bool = False
    may_be_replaced: bool = False
    copied_to: tuple[str, ...] = ()
    media_type: str = ""


@dataclass(frozen=True, slots=True)
class DeletionForm:
    """A store has deleted `files` files of a version that is out of date, and has none left in a place."""

    actuation: str
    place: Literal["exchange", "store"]
    files: Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]


@dataclass(frozen=True, slots=True)
class DeletionAnswer:
    """The ids of the new records, one for each coalition. There are none if they would say nothing new."""

    records: list[str]


@dataclass(frozen=True, slots=True)
class ReleaseAnswer:
    """Whether the member may get the copy now.

    `approvals` are the classes of authority whose approvals policy asks for, given or not. `withheld` are the data
    classes of the version that policy does not release to the member. `causes` says what is missing, and what helps.
    `record` is the id of the record of the release, if there is one. `sidecar` belongs beside a copy that is made
    now, in base64. `kept` is as `digests` of `KeptResults`; if it is null, the store changes nothing. `old` is the
    version before, if the store is to delete its copy.
    """

    allowed: bool
    approvals: list[str] = field(default_factory=list[str])
    withheld: list[str] = field(default_factory=list[str])
    causes: list[TermForm] = field(default_factory=list[TermForm])
    record: str = ""
    sidecar: str = ""
    kept: list[str] | None = None
    each_version: bool = False
    """Whether the copy needs an approval of the version itself."""
    old: OldVersion | None = None


@dataclass(frozen=True, slots=True)
class DraftForm:
    """The policies of a draft, and its taxonomy. They take the place of those in force while the node judges."""

    policies: list[str]
    """The body of each policy, in base64."""
    taxonomy: str = ""
    """The body of the taxonomy, in base64. If it is empty, the taxonomy in force stays."""


@dataclass(frozen=True, slots=True)
class StepTrialForm:
    """A step to explain under a draft."""

    draft: DraftForm
    step: StepForm


@dataclass(frozen=True, slots=True)
class DecisionTrialForm:
    """Past decisions to judge again under a draft: those before `before`, and not older than `since`."""

    draft: DraftForm
    since: int = 0
    """Seconds since 1970."""
    before: str = ""
    """`next` of the page before; empty for the newest decisions."""


@dataclass(frozen=True, slots=True)
class OtherDecision:
    """An output of a past decision that would have been decided otherwise."""

    decision: str
    """The id of the permit or refusal."""
    at: int
    member: str
    """The organization that asked."""
    asset: str
    decided: str
    """The mode that was voted, such as `execute`."""
    foreseen: str
    """The mode under the draft; `ungoverned` if it covers nothing that the step makes or reads."""
    causes: list[TermForm] = field(default_factory=list[TermForm])
    """Causes and obligations that the draft adds."""
    causes_gone: list[TermForm] = field(default_factory=list[TermForm])
    """Causes and obligations that the draft takes away."""
    columns_lost: list[str] = field(default_factory=list[str])
    """Columns that only the draft withholds."""
    columns_gained: list[str] = field(default_factory=list[str])
    """Columns that were withheld, and that the draft allows."""


@dataclass(frozen=True, slots=True)
class UnjudgedDecision:
    """A past decision that cannot be judged again here."""

    decision: str
    code: str
    message: str


@dataclass(frozen=True, slots=True)
class OutdatedAsset:
    """An asset of this organization that was made or copied under a policy that allowed more."""

    asset: str
    columns: list[str]
    """The columns that its newest versions hold, and that the policies withhold. Copies at partners hold them, too."""
    members: list[str]
    """The partners that have a copy, and to which no release of the policies gives the data."""
    orchestrator: str = ""
    """The program that made it, such as `dagster`."""


@dataclass(frozen=True, slots=True)
class DecisionTrialAnswer:
    """A page of past decisions, judged again."""

    judged: int
    others: list[OtherDecision] = field(default_factory=list[OtherDecision])
    unjudged: list[UnjudgedDecision] = field(default_factory=list[UnjudgedDecision])
    next: str = ""
    """The beginning of the next page; empty at the end."""
    outdated: list[OutdatedAsset] = field(default_factory=list[OutdatedAsset])
    """On the first page, this organization's assets that the draft does not allow as they are."""


@dataclass(frozen=True, slots=True)
class ProposalForm:
    """The draft of an epoch, in base64, with the signatures that it has so far.

    `records` are the policies and the taxonomy that it names, and the certificates of newcomers. `until` is the time at
    which the proposal ends; 0 for 30 days after the drafting. `reason` is a code that the members see.
    """

    draft: str
    records: list[str] = field(default_factory=list[str])
    until: int = 0
    reason: str = ""


@dataclass(frozen=True, slots=True)
class InvitationForm:
    """An invitation for which `comity coalition invite` waits in the node directory."""

    key: str
    """The public transport key that derives from the secret of the code."""
    until: int
    """When the code expires."""
    coalition: str = ""
    """The id of the coalition; empty for a new one."""


@dataclass(frozen=True, slots=True)
class DeclineForm:
    """The id of a proposal that this organization withdraws, or declines if another member has made it."""

    draft: str
    reason: str = ""

"""Defines the API types for governed assets, releases, deletions, policy trials, proposals, and invitations.

Clients use these types to:

- Find out which assets a policy covers.
- Check whether a member may receive a copy of a version.
- Test draft policies.
- Propose the next epoch.

The responses for inspection commands are in `node/client/governance_responses.py`.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Literal

import msgspec

from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.protocol.limits import INT_MAX


@dataclass(frozen=True, slots=True)
class GovernedAssetsResponse:
    """The member that runs the node, and the patterns for the assets that its signed policy covers.

    `namespaces` lists the domains with which the member's asset IDs start. `observed` lists the patterns for the assets
    in audit mode, in the format of `AuditModePatterns`.
    """

    member: str
    patterns: list[str]
    namespaces: list[str] = field(default_factory=list[str])
    observed: list[str] = field(default_factory=list[str])


ALL_MEMBERS = "*"
"""The recipient in a request that stands for all other members, meaning everyone who can read a shared location."""


@dataclass(frozen=True, slots=True)
class ReleaseRequest:
    """A version written by your organization, and the member (or `*` for all members) that would receive a copy."""

    actuation: str
    member: str
    copying: bool = False
    """Whether the copy will be made if it is allowed. If so, the node records the release first."""
    sealed: bool = False
    """Whether the file to be copied is sealed. If not, a version that the policy seals is not copied."""


def list_copy_refusal_codes(causes: Iterable[CodedReason]) -> list[str]:
    """Return the sorted cause codes that explain why a copy to a partner was refused.

    The result always has at least one code that starts with `copy_`, because that prefix is the only way to tell a
    refused copy from a refused step. If none of the given causes has the prefix, the code `copy_undecided` is added.
    """
    codes = {cause.code for cause in causes}
    return sorted(codes if any(code.startswith("copy_") for code in codes) else {*codes, "copy_undecided"})


@dataclass(frozen=True, slots=True)
class ApprovedCopy:
    """A recipient, and the ID and digest of a version that is approved for that recipient."""

    to: str
    version: str
    digest: str


@dataclass(frozen=True, slots=True)
class RetainedVersions:
    """The versions of one partition that a store retains because a release requires approval of each version.

    `version` is the latest version's ID. `digests` identifies the versions that are waiting or were most recently
    copied. `approved` is sorted newest first.
    """

    asset: str
    partition: str
    version: str
    digests: list[str]
    approved: list[ApprovedCopy]


@dataclass(frozen=True, slots=True)
class OutOfDateVersion:
    """One of your organization's versions that is out of date because of a withdrawal.

    `is_deleted` is true if its deletion from the requested location was recorded. `may_be_replaced` is true if its
    asset may have been overwritten without a record. `copied_to` lists the members (or `*`) that received a copy
    according to the node's records. `media_type` distinguishes a file from a database table.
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
class DeletionRequest:
    """A report that a store deleted `files` files of an out-of-date version and has none left in that location."""

    actuation: str
    place: Literal["exchange", "store"]
    files: Annotated[int, msgspec.Meta(ge=0, le=INT_MAX)]


@dataclass(frozen=True, slots=True)
class DeletionResponse:
    """The IDs of the new records, one per coalition. Empty if there was nothing new to record."""

    records: list[str]


@dataclass(frozen=True, slots=True)
class ReleaseResponse:
    """Whether the member may receive the copy now.

    `approvals` lists the authority classes whose approval the policy requires, whether or not they have approved.
    `withheld` lists the version's data classes that the policy does not release to the member. `causes` explains what
    is missing and how to resolve it. `record` is the ID of the release record, if any. `sidecar` is the base64-encoded
    sidecar to store next to a copy that is made now. `kept` has the same meaning as `digests` in `RetainedVersions`; if
    it is null, the store changes nothing. `old` is the previous version, if the store should delete its copy.
    """

    allowed: bool
    approvals: list[str] = field(default_factory=list[str])
    withheld: list[str] = field(default_factory=list[str])
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    record: str = ""
    sidecar: str = ""
    kept: list[str] | None = None
    each_version: bool = False
    """Whether this specific version must be approved before it is copied."""
    old: OutOfDateVersion | None = None


@dataclass(frozen=True, slots=True)
class DraftPolicies:
    """Draft policies and a draft taxonomy, which replace the active ones during the evaluation."""

    policies: list[str]
    """The body of each policy, in base64."""
    taxonomy: str = ""
    """The body of the taxonomy, in base64. If empty, the active taxonomy is used."""


@dataclass(frozen=True, slots=True)
class StepTrialRequest:
    """A step to explain under draft policies."""

    draft: DraftPolicies
    step: StepRequest


@dataclass(frozen=True, slots=True)
class DecisionTrialRequest:
    """The past decisions to re-evaluate under draft policies, from `since` up to `before`."""

    draft: DraftPolicies
    since: int = 0
    """The start of the period, in Unix seconds."""
    before: str = ""
    """The `next` value from the previous page. Leave it empty to get the most recent decisions."""


@dataclass(frozen=True, slots=True)
class ChangedDecision:
    """An output for which a past decision would have been different."""

    decision: str
    """The ID of the permit or refusal."""
    at: int
    member: str
    """The organization that submitted the request."""
    asset: str
    decided: str
    """The outcome that was voted, such as `execute`."""
    foreseen: str
    """The outcome under the draft, or `ungoverned` if the draft covers nothing that the step reads or writes."""
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    """Causes and obligations that the draft adds."""
    causes_gone: list[CodedReason] = field(default_factory=list[CodedReason])
    """Causes and obligations that the draft removes."""
    columns_lost: list[str] = field(default_factory=list[str])
    """Columns that only the draft withholds."""
    columns_gained: list[str] = field(default_factory=list[str])
    """Columns that were withheld but that the draft allows."""


@dataclass(frozen=True, slots=True)
class UnevaluatedDecision:
    """A past decision that this node cannot re-evaluate."""

    decision: str
    code: str
    message: str


@dataclass(frozen=True, slots=True)
class OutdatedAsset:
    """An asset with your organization's data that was materialized or copied under a more permissive policy."""

    asset: str
    columns: list[str]
    """The columns in its latest versions that the policies withhold. Partners' copies contain them too."""
    members: list[str]
    """The partners that have a copy but that no release in the policies covers."""
    orchestrator: str = ""
    """The program that materialized it, such as `dagster`."""
    partner: str = ""
    """The partner that derived the asset from your data. Empty for your organization's assets."""


@dataclass(frozen=True, slots=True)
class InheritanceChange:
    """A table of any member whose inherited protections a draft may change."""

    asset: str
    is_unsealed: bool
    """Whether the table would no longer be sealed. Another member's other coalitions may still seal its table."""
    replaced_classes: list[str]
    """The data classes that the table inherits now, because it has no policy entry."""
    lost_classes: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    """The column classes that the table would lose, each with the columns that have it now."""
    is_written: bool = True
    """False if a step has requested to write the table, but the table has no version yet."""


@dataclass(frozen=True, slots=True)
class DecisionTrialResponse:
    """A page of re-evaluated past decisions."""

    judged: int
    others: list[ChangedDecision] = field(default_factory=list[ChangedDecision])
    unjudged: list[UnevaluatedDecision] = field(default_factory=list[UnevaluatedDecision])
    next: str = ""
    """The cursor for the next page. Empty on the last page."""
    outdated: list[OutdatedAsset] = field(default_factory=list[OutdatedAsset])
    """On the first page, your organization's existing assets that do not comply with the draft."""
    inheriting: list[InheritanceChange] = field(default_factory=list[InheritanceChange])
    """On the first page, the tables whose inherited protections the draft would change."""


@dataclass(frozen=True, slots=True)
class ProposalRequest:
    """A base64-encoded draft epoch, with the signatures collected so far.

    `records` contains the policies and taxonomy that it references, and the certificates of new members. `until` is
    when the proposal expires, or 0 for 30 days after it was drafted. `reason` is a code that is shown to the members.
    """

    draft: str
    records: list[str] = field(default_factory=list[str])
    until: int = 0
    reason: str = ""


@dataclass(frozen=True, slots=True)
class InvitationRequest:
    """An invitation that `comity coalition invite` is waiting on in the node directory."""

    key: str
    """The public transport key derived from the invitation code's secret."""
    until: int
    """When the code expires."""
    coalition: str = ""
    """The ID of the coalition. Empty for a new coalition."""


@dataclass(frozen=True, slots=True)
class ProposalWithdrawalRequest:
    """The ID of a proposal to withdraw, or to decline if another member proposed it."""

    draft: str
    reason: str = ""

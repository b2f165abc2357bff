"""Defines the request for an access check, and the unmet conditions that the check can report."""

from __future__ import annotations

import enum
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Generic, Literal, NamedTuple, TypeAlias, TypeVar

from comity.attestation.authority.findings import Finding
from comity.attestation.state_machines.releases import ReleaseNeeds
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import list_linked_intents
from comity.node.derived_state.results import (
    VersionRecord,
    find_release_blockers,
    is_subject_to_version_approval,
    merge_release_blockers,
)
from comity.node.derived_state.versions import CoalitionVersion as CoalitionVersion  # noqa: PLC0414
from comity.node.derived_state.versions import list_adverse_findings, list_records_across_coalitions
from comity.protocol.bodies.execution import Intent, Permit
from comity.protocol.serialization.verified import VerifiedRecord

AccessKind: TypeAlias = Literal[
    "read", "check", "copy", "own_key", "partner_key", "fetch", "values",
    "look", "extract", "delivery", "voucher", "rollback", "start", "finish",
]  # fmt: skip
# Covariance is explicit, because type checkers infer that a dataclass with `__replace__` is invariant.
U_co = TypeVar("U_co", bound=AccessKind, covariant=True)


class CoalitionPermit(NamedTuple):
    core: CoalitionCore
    intent: VerifiedRecord[Intent]
    permit: VerifiedRecord[Permit]


def list_step_permits(core: CoalitionCore, intent: bytes) -> list[CoalitionPermit]:
    """Return the current permits for one of this organization's steps, from every coalition that decides the step."""
    tracked_intents = (
        (holder, holder.requester.get_tracked_intent(own))
        for holder, own in list_linked_intents(core, intent)
    )
    return [
        CoalitionPermit(holder, tracked.intent, tracked.current_permit)
        for holder, tracked in tracked_intents
        if tracked is not None and tracked.current_permit is not None
    ]


class Remedy(enum.Enum):
    """The kind of action that can resolve an unmet access condition."""

    OPERATOR = enum.auto()
    AGREEMENT = enum.auto()
    NEW_VERSION = enum.auto()
    NEW_DECISION = enum.auto()


@dataclass(frozen=True, slots=True)
class UnmetCondition:
    """A condition that an access request fails.

    Attributes:
        core: the coalition whose records cause the failure, or `None` if the failure is due to the state of the node
            itself.
        asset: the asset of the affected version, if the condition is about a version.
        remedy: the kind of action that resolves the failure, copied from the condition's row in `CONDITION_TABLE`.
    """

    cause: CodedReason
    core: CoalitionCore | None = None
    asset: str = ""
    hint: str = ""
    status: int = 409
    remedy: Remedy = Remedy.OPERATOR

    @classmethod
    def from_refusal(cls, refusal: RequestRefusedError, asset: str = "") -> UnmetCondition:
        cause = CodedReason(refusal.code, message=format_clause(refusal.message))
        return cls(cause, None, asset, refusal.hint, refusal.status)


class MissingReleases(NamedTuple):
    """The releases and consents that a version still needs, in one coalition, before one partner may receive it."""

    core: CoalitionCore
    version: VersionRecord
    reader: str
    needs: ReleaseNeeds


@dataclass(frozen=True)
class AccessRequest(Generic[U_co]):  # noqa: UP046
    """A request to use asset versions in a specific way, such as reading or copying them, under the given permits.

    The request caches derived values that several access conditions read.

    Attributes:
        core: the coalition in which the use is requested.
        receiver: the partner that receives the data, or `EVERYBODY` for all members.
        is_unencrypted: whether the file that would be copied is not sealed.
        requires_full_check: whether a shared file must have passed the checks of `check_shares = "required"`.
    """

    use: U_co  # type: ignore[misc]  # a parameter of the generated `__replace__`
    core: CoalitionCore
    versions: Sequence[CoalitionVersion] = ()
    permits: Sequence[CoalitionPermit] = ()
    receiver: str = ""
    is_unencrypted: bool = False
    requires_full_check: bool = False

    @cached_property
    def records(self) -> list[CoalitionVersion]:
        """The records of the requested versions, from every coalition that has a record of them."""
        by_id: dict[bytes, CoalitionVersion] = {}
        for version in self.versions:
            for core, record in list_records_across_coalitions(*version):
                by_id[record.id] = (core, record)
        return list(by_id.values())

    @cached_property
    def findings(self) -> list[tuple[CoalitionVersion, Finding]]:
        """The problems, such as invalidations, reported against the requested versions.

        Each problem is paired with the record of the version that it affects.
        """
        return [(record, finding) for record in self.records for finding in list_adverse_findings(*record)]

    @cached_property
    def results(self) -> list[CoalitionVersion]:
        """The requested versions that must be approved individually before the receiver may have them."""
        return [
            version for version in self.versions if is_subject_to_version_approval(*version, self.receiver)
        ]

    @cached_property
    def missing_releases(self) -> list[MissingReleases]:
        return [missing for version in self.versions for missing in self._iter_missing_releases(version)]

    def _iter_missing_releases(self, version: CoalitionVersion) -> Iterator[MissingReleases]:
        is_one_approval = is_subject_to_version_approval(*version, self.receiver)
        for core, counterpart in list_records_across_coalitions(*version):
            by_reader = find_release_blockers(core, counterpart, self.receiver)
            if is_one_approval:
                # One approval of a version covers all readers of a shared location.
                by_reader = {self.receiver: merge_release_blockers(by_reader.values())}
            yield from (
                MissingReleases(core, counterpart, reader, needs) for reader, needs in by_reader.items()
            )

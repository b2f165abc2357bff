"""Defines the inputs and results of evaluating a vote request.

An `EvaluationContext` contains the vote request, its records, and the policies in force, and evaluation uses nothing
else. Two peers with the same context therefore produce a byte-identical `Evaluation`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec

from comity.attestation.authority.epochs import EpochState
from comity.attestation.evaluation.reporting_rights import ReportingRights
from comity.attestation.policy.engine import CodeFacts
from comity.attestation.policy.exports import get_export_settings
from comity.attestation.policy.rules import CompiledRules
from comity.protocol.bodies.execution import GroupEvaluation, Intent, VoteRequest
from comity.protocol.bodies.governance import AssetRule, Export, Policy, Recognition, Taxonomy
from comity.protocol.bodies.outcome import Need, Outcome
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import belongs_to_other_coalition, is_pooled_query_pattern
from comity.protocol.serialization.encoding import CanonicalStruct
from comity.protocol.serialization.identifiers import Code, Digest, Natural
from comity.protocol.serialization.verified import AnyRecord, VerifiedRecord

if TYPE_CHECKING:
    from comity.attestation.evaluation.lineage import VerifiedInput


@dataclass(frozen=True, slots=True)
class CompiledPolicy:
    """One of an epoch's policies, with its compiled rules and the protocol version used to interpret them.

    Attributes:
        coalition: the ID of the policy's coalition, set only if the policy defines tables for pooled queries. A node
            can take part in pooled queries in several coalitions. This ID stops the policy from matching the responses
            and results of another coalition's queries, so that the coalitions learn nothing about each other's studies.
    """

    digest: bytes
    policy: Policy
    rules: CompiledRules
    edition: Edition
    coalition: bytes = b""

    def find_asset_rule(self, asset: str) -> AssetRule | None:
        """Return the first policy entry whose pattern matches `asset`, or `None`.

        An extract uses the entry of its source asset.
        """
        if self.edition >= Edition.THIRD:
            asset = get_extract_source(asset) or asset
        if self.policy.tables and belongs_to_other_coalition(asset, self.coalition):
            others = tuple(
                entry for entry in self.policy.assets if not is_pooled_query_pattern(entry.pattern)
            )
            return msgspec.structs.replace(self.policy, assets=others).find_entry(asset)
        return self.policy.find_entry(asset)

    def find_export(self, asset: str) -> Export | None:
        """Return the export settings in an asset's policy entry, or `None` if there are none.

        The result is always `None` for extracts and for pooled query results, because their columns are specified
        elsewhere.
        """
        if self.edition < Edition.SIXTH:
            return None
        if get_extract_source(asset):
            return None
        if is_pooled_query_pattern(asset):
            return None
        rule = self.find_asset_rule(asset)
        return rule.export if rule is not None else None

    def get_purpose_columns(self, purpose: str) -> frozenset[str]:
        """Return the columns that the policy lists as needed for `purpose`."""
        columns: set[str] = set()
        for entry in self.policy.purposes:
            if entry.name == purpose:
                columns.update(entry.columns)
        return frozenset(columns)


@dataclass(frozen=True, slots=True)
class Governance:
    """The governance in force: an epoch with its taxonomy and compiled policies, and the chain of epochs.

    Attributes:
        engine: the ID of the evaluation engine, which implements the rules of `edition`.
    """

    epoch: EpochState
    epochs: Mapping[bytes, EpochState]
    taxonomy: Taxonomy
    policies: tuple[CompiledPolicy, ...]
    engine: bytes
    edition: Edition

    @property
    def observers(self) -> frozenset[str]:
        return frozenset(member for compiled in self.policies for member in compiled.policy.observers)

    @property
    def rule_explanations(self) -> dict[str, str]:
        """The policies' human-readable explanations of their rules, keyed by rule ID."""
        return {rule: text for compiled in self.policies for rule, text in compiled.policy.sentences.items()}

    def list_asset_rules(self, asset: str) -> list[AssetRule]:
        rules = (compiled.find_asset_rule(asset) for compiled in self.policies)
        return [rule for rule in rules if rule is not None]

    def list_exports(self, asset: str) -> list[Export]:
        exports = (compiled.find_export(asset) for compiled in self.policies)
        return [export for export in exports if export is not None]

    def get_export_allowlist(self, asset: str) -> tuple[str, ...] | None:
        """Return the columns that are on all export allowlists for `asset`, or `None` if it has no allowlist."""
        allowlists = [
            get_export_settings(export) for export in self.list_exports(asset) if not export.any_column
        ]
        if not allowlists:
            return None
        return tuple(
            name
            for name in allowlists[0].export.columns
            if all(allowlist.is_allowlisted(name) for allowlist in allowlists)
        )

    def is_governed(self, asset: str) -> bool:
        """Check whether any policy in force has an entry for `asset`."""
        return any(compiled.find_asset_rule(asset) is not None for compiled in self.policies)

    def get_active_recognitions(self, t: int) -> dict[bytes, Recognition]:
        """Return the coalitions that are recognized at time `t`, keyed by coalition ID.

        If several policy entries refer to the same coalition, only the first applies.
        """
        first: dict[bytes, Recognition] = {}
        if self.edition >= Edition.FOURTH:
            for compiled in self.policies:
                for recognition in compiled.policy.recognises:
                    first.setdefault(recognition.coalition, recognition)
        return {i: entry for i, entry in first.items() if not 0 < entry.not_after <= t}


@dataclass(frozen=True, slots=True)
class AssumedNeeds:
    """The requirements (needs) that a dry run assumes are met, to find out whether meeting them would help."""

    approvals: frozenset[str] = frozenset()
    tier: int = 0
    fresh: bool = False
    weight: bool = False
    ticket: bool = False
    trust: frozenset[str] = frozenset()
    reviews: frozenset[tuple[str, str]] = frozenset()
    """The assumed code reviews by people, as (authority class, member) pairs. Either value may be empty."""
    inputs: tuple[VerifiedInput, ...] = ()
    """Additional inputs that every partition group is assumed to read, treated as if they had been written under a
    permit.
    """

    def build_assumed_code_facts(self, writer: str, owners: Iterable[str]) -> CodeFacts:
        """Return the code review facts that rules see in a dry run, which assumes that certain reviews exist.

        An assumed review may omit the reviewing organization. It then counts as a review by the asset's writer and by
        each owner of the data.
        """
        members: set[str] = set()
        for _, reviewing_member in self.reviews:
            if reviewing_member:
                members.add(reviewing_member)
            else:
                members.add(writer)
                members.update(owners)
        return CodeFacts(
            reviewers=tuple(f"spiffe://{member}/reviewer" for member in members),
            reviewer_members=tuple(members),
            reviews=tuple(name for name, _ in self.reviews if name),
        )


@dataclass(frozen=True, slots=True)
class EvaluationContext:
    """A vote request, together with everything needed to evaluate it.

    Attributes:
        dependency_records: exactly the supporting records that the vote request lists, by ID.
        candidates: the voter's records that may count against the request, such as revocations, failed checks, and
            conflicting or newer records.
        known: certificates and credentials that the vote request doesn't have to list, by ID.
        links: the credential chains of the people and agents that signed the records in `candidates`, by ID.
        assumed_needs: the requirements, such as approvals, that a dry run assumes are met. Always empty for a real
            vote.
        expected_voucher_entries: identifiers of the inputs from other coalitions that a dry run assumes will get a
            voucher. Always empty for a real vote.
        uses_newest_weights: whether to compute weights as the newest edition does. Always false for a real vote.
        protected_owner: the owner for whose data to count approvals and reviews as the newest edition does. Always
            empty for a real vote.
    """

    governance: Governance
    intent: VerifiedRecord[Intent]
    vote_request: VerifiedRecord[VoteRequest]
    dependency_records: Mapping[bytes, AnyRecord]
    candidates: tuple[AnyRecord, ...] = ()
    known: Mapping[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    links: Mapping[bytes, AnyRecord] = field(default_factory=dict[bytes, AnyRecord])
    assumed_needs: AssumedNeeds = AssumedNeeds()
    expected_voucher_entries: frozenset[bytes] = frozenset()
    uses_newest_weights: bool = False
    protected_owner: str = ""

    def build_reporting_rights(self) -> ReportingRights:
        governance = self.governance
        return ReportingRights(
            governance.epoch, governance.taxonomy, governance.observers, self.links, governance.edition
        )


class PolicyTrace(CanonicalStruct, frozen=True):
    """The outcome that one policy, or one data owner's rules, produced for one group of a step's outputs."""

    bundle: Digest
    outcome: Outcome


class GroupTrace(CanonicalStruct, frozen=True):
    """The evaluation of one group of a step's outputs, with the facts and policy outcomes that led to it."""

    judgement: GroupEvaluation
    supports: tuple[tuple[str, str, Natural], ...] = ()
    bundles: tuple[PolicyTrace, ...] = ()
    approvals: tuple[str, ...] = ()
    input_checks: tuple[str, ...] = ()
    tier: Natural = 0
    executables: Natural = 0
    freshness: Code = "none"
    statements: tuple[Digest, ...] = ()
    """The IDs of the valid statements about who wrote and reviewed the code."""


class EvaluationTrace(CanonicalStruct, frozen=True):
    """The full trace of how a vote was evaluated. The vote contains its digest."""

    classes: tuple[GroupTrace, ...]
    adverse: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The result of evaluating a vote request: the content of the vote, and the trace behind it.

    Attributes:
        expires: the earliest expiry among the vote's own lifetime and the credentials, tickets, and approvals that it
            depends on.
    """

    classes: tuple[GroupEvaluation, ...]
    adverse: tuple[bytes, ...]
    trace: EvaluationTrace
    expires: int


@dataclass(frozen=True, slots=True)
class EvaluationFault:
    """The reason why this node could not evaluate a vote request.

    The voter abstains, and an abstention never counts as support.
    """

    code: str
    detail: str = ""
    needs: tuple[Need, ...] = ()

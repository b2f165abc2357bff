"""Defines the input and result of `judge`: an ask with its records (`EvaluationContext`), the policies in force, and `Evaluation`.

A case is complete, and the judgement uses nothing else. Two peers that hold the same case reach the same judgement to
the byte (law 3).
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
    """A policy that the epoch names, compiled, and the edition by which it is read.

    Attributes:
        coalition: the id of its coalition, for a policy with tables. Its entries for answers and pooled figures
            cover only the questions of that coalition: the members of two studies learn nothing of each other.
    """

    digest: bytes
    policy: Policy
    rules: CompiledRules
    edition: Edition
    coalition: bytes = b""

    def find_asset_rule(self, asset: str) -> AssetRule | None:
        """The first rule of the classification whose pattern matches. An extract has the rule of its source."""
        if self.edition >= Edition.THIRD:
            asset = get_extract_source(asset) or asset
        if self.policy.tables and belongs_to_other_coalition(asset, self.coalition):
            others = tuple(
                entry for entry in self.policy.assets if not is_pooled_query_pattern(entry.pattern)
            )
            return msgspec.structs.replace(self.policy, assets=others).find_entry(asset)
        return self.policy.find_entry(asset)

    def find_export(self, asset: str) -> Export | None:
        """The export of an asset's entry. Extracts and pooled figures have none: other terms list their columns."""
        if self.edition < Edition.SIXTH:
            return None
        if get_extract_source(asset):
            return None
        if is_pooled_query_pattern(asset):
            return None
        rule = self.find_asset_rule(asset)
        return rule.export if rule is not None else None

    def get_purpose_columns(self, purpose: str) -> frozenset[str]:
        """The columns that a purpose names as needed."""
        return frozenset(
            column for entry in self.policy.purposes if entry.name == purpose for column in entry.columns
        )


@dataclass(frozen=True, slots=True)
class Governance:
    """The governance in force: an epoch with its taxonomy and policies, and the chain of epochs.

    Attributes:
        engine: the id of the engine that judges, by the rules of `edition`.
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
        """The sentences for people that the policies give their rules, by the id of the rule."""
        return {rule: text for compiled in self.policies for rule, text in compiled.policy.sentences.items()}

    def list_asset_rules(self, asset: str) -> list[AssetRule]:
        rules = (compiled.find_asset_rule(asset) for compiled in self.policies)
        return [rule for rule in rules if rule is not None]

    def list_exports(self, asset: str) -> list[Export]:
        exports = (compiled.find_export(asset) for compiled in self.policies)
        return [export for export in exports if export is not None]

    def get_export_allowlist(self, asset: str) -> tuple[str, ...] | None:
        """The columns that all lists of an export have; None if no policy has a list for the asset."""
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
        """Whether a policy in force has a rule for an asset."""
        return any(compiled.find_asset_rule(asset) is not None for compiled in self.policies)

    def get_active_recognitions(self, t: int) -> dict[bytes, Recognition]:
        """The coalitions that are recognised at t, by id. If several entries name one, the first counts."""
        policies = (compiled.policy for compiled in self.policies if self.edition >= Edition.FOURTH)
        first: dict[bytes, Recognition] = {}
        for recognition in (entry for policy in policies for entry in policy.recognises):
            first.setdefault(recognition.coalition, recognition)
        return {i: entry for i, entry in first.items() if not 0 < entry.not_after <= t}


@dataclass(frozen=True, slots=True)
class AssumedNeeds:
    """Suppositions of a dry run: it treats these needs as met, to find out whether that would help."""

    approvals: frozenset[str] = frozenset()
    tier: int = 0
    fresh: bool = False
    weight: bool = False
    ticket: bool = False
    trust: frozenset[str] = frozenset()
    reviews: frozenset[tuple[str, str]] = frozenset()
    """Reviews by persons, each with a class and a member. Either may be empty."""
    inputs: tuple[VerifiedInput, ...] = ()
    """Inputs that every class reads beside those of the intent, as if they had been made under a permit."""

    def build_assumed_code_facts(self, writer: str, owners: Iterable[str]) -> CodeFacts:
        """The facts of the supposed reviews. A review without a member is supposed of the writer and of each owner."""
        members = {
            name for _, member in self.reviews for name in ((member,) if member else (writer, *owners))
        }
        return CodeFacts(
            reviewers=tuple(f"spiffe://{member}/reviewer" for member in members),
            reviewer_members=tuple(members),
            reviews=tuple(name for name, _ in self.reviews if name),
        )


@dataclass(frozen=True, slots=True)
class EvaluationContext:
    """One ask, ready to be judged.

    Attributes:
        relied: exactly the favourable records that the ask names, by id.
        candidates: adverse records, rivals and successors that this voter holds.
        known: records that vouch for keys and that an ask need not name, by id.
        links: the credentials above the keys of persons and agents among the candidates, by id.
        granted: suppositions of a dry run; empty in every vote.
        foreseen: the entries of crossings whose vouchers a dry run expects; empty in every vote.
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

    def build_reporting_rights(self) -> ReportingRights:
        governance = self.governance
        return ReportingRights(
            governance.epoch, governance.taxonomy, governance.observers, self.links, governance.edition
        )


class PolicyTrace(CanonicalStruct, frozen=True):
    """The outcome that one bundle, or the rules of one owner, gave for one class of items."""

    bundle: Digest
    outcome: Outcome


class GroupTrace(CanonicalStruct, frozen=True):
    """How the judgement of one class came about."""

    judgement: GroupEvaluation
    supports: tuple[tuple[str, str, Natural], ...] = ()
    bundles: tuple[PolicyTrace, ...] = ()
    approvals: tuple[str, ...] = ()
    input_checks: tuple[str, ...] = ()
    tier: Natural = 0
    executables: Natural = 0
    freshness: Code = "none"
    statements: tuple[Digest, ...] = ()
    """The statements about the code that count."""


class EvaluationTrace(CanonicalStruct, frozen=True):
    """The full working of a vote, whose digest the vote carries."""

    classes: tuple[GroupTrace, ...]
    adverse: tuple[Digest, ...] = ()


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The content of a vote, and the working behind it.

    Attributes:
        expires: the earliest end of the lease, of a credential, a ticket or an approval that it rests on.
    """

    classes: tuple[GroupEvaluation, ...]
    adverse: tuple[bytes, ...]
    trace: EvaluationTrace
    expires: int


@dataclass(frozen=True, slots=True)
class EvaluationFault:
    """The judgement could not be made here: this voter abstains, and abstention supports nothing (law 4)."""

    code: str
    detail: str = ""
    needs: tuple[Need, ...] = ()

"""Looks up whether a permit allows an output, and what the permit withholds from that output.

An intent lists its outputs in groups, each with partitions of one asset. A *claim* is the part of a permit that states
what one group may write. An intent can have several permits, and an asset can appear in several groups, so an asset's
name isn't enough to find its claim. A lookup instead searches for a version's partition in the permit that the version
references.

Only this module interprets claims. It is used for voting, offline verification, the node's check before it records a
step's work, `comity why`, `comity lineage`, `comity audit`, and the output formats.

This module verifies nothing. `attestation/evaluation/lineage.py` checks that a version matches its intent, its permit,
and the record of its step's start.

Column names are escaped as they are in records (see `protocol/serialization/name_escaping.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from comity.protocol.bodies.execution import (
    Claim,
    Intent,
    MaterializationRecord,
    OutputPartition,
    PartitionGroup,
    Permit,
    Vote,
)
from comity.protocol.bodies.outcome import (
    Cause,
    Extent,
    Outcome,
    OutcomeKind,
    convert_ranges_to_indices,
    merge_reasons,
)
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    compute_column_key,
    compute_exemption_key,
    compute_matching_keys,
    fold_case,
    get_withheld_keys,
)


class ReadableRecord(Protocol):
    """A record that has been verified, either just now or when it was stored."""

    @property
    def member(self) -> str: ...

    @property
    def body(self) -> object: ...


FindRecord: TypeAlias = Callable[[bytes], ReadableRecord | None]


def list_columns_in_extent(extent: Extent, columns: Sequence[str]) -> list[str]:
    allowed = convert_ranges_to_indices(extent.columns)
    return [name for index, name in enumerate(columns) if index in allowed]


def list_columns_outside_extent(extent: Extent, columns: Sequence[str]) -> list[str]:
    allowed = convert_ranges_to_indices(extent.columns)
    return [name for index, name in enumerate(columns) if index not in allowed]


@dataclass(frozen=True, slots=True)
class PermittedGroup:
    """One group of an intent's outputs, paired with the part of a permit (the claim) that allows the group.

    The claim contains the outcome, such as *execute* or *restrict*, and the obligations.
    """

    group: PartitionGroup
    claim: Claim

    def get_input_ids(self) -> Iterable[bytes]:
        return self.group.collect_input_ids()

    def list_allowed_columns(self) -> list[str]:
        """Return the declared columns that the permit allows, in their declared order."""
        return list_columns_in_extent(self.claim.extent, self.group.columns)

    def get_withheld_keys(self) -> frozenset[bytes]:
        """Return short hashes of the names of the columns that the permit withholds because of their class.

        Hashes are used only for an output that doesn't declare its columns, so the result is empty for any other
        output.
        """
        classified = () if self.group.columns else self.claim.state.column_classes
        return get_withheld_keys(classified, self.claim.obligations)

    def find_withholding_classes(self, column: str) -> set[str]:
        """Return the classes that cause the permit to withhold `column`, even if a join has renamed the column."""
        keys = compute_matching_keys(column)
        exemption_key = compute_exemption_key(self.group.asset, column)
        withheld = (
            (entry, get_withheld_keys([entry], self.claim.obligations))
            for entry in self.claim.state.column_classes
        )
        return {
            entry.column_class
            for entry, withheld_keys in withheld
            if keys & withheld_keys and exemption_key not in withheld_keys
        }

    def find_disallowed_columns(self, columns: Iterable[str]) -> list[str]:
        """Return those of the given columns that the permit doesn't allow, sorted by name."""
        if self.group.listed:
            allowed = set(map(fold_case, self.list_allowed_columns()))
            return sorted({name for name in columns if fold_case(name) not in allowed})
        if self.group.columns:
            return sorted(set(columns).difference(self.list_allowed_columns()))
        withheld = self.get_withheld_keys()
        matching = (
            {name for name in columns if compute_column_key(name) in withheld} if withheld else set[str]()
        )
        return sorted(filter(self.find_withholding_classes, matching))

    def list_withheld_columns(self, find: FindRecord) -> list[str]:
        """Return the names of the columns that the permit withholds from this output.

        If the intent declares the output's columns, the names are in their declared order. Otherwise, the permit
        contains only hashes of the withheld names. The names are then recovered by hashing candidates: the inputs'
        columns, and the columns that the intent marks as copies of other columns. `find` looks up an input's record by
        ID.
        """
        if self.group.listed:
            # Don't report personal columns as withheld: a table that keeps such a column never gets a record, so Comity
            # never removed one.
            personal = (entry for entry in self.claim.state.column_classes if entry.column_class == PERSONAL)
            personal_keys = {key for entry in personal for key in entry.to_key_set()}
            outside = list_columns_outside_extent(self.claim.extent, self.group.columns)
            return [name for name in outside if compute_column_key(name) not in personal_keys]
        if not self.get_withheld_keys():
            return list_columns_outside_extent(self.claim.extent, self.group.columns)
        bodies = (record.body for record in map(find, self.get_input_ids()) if record is not None)
        versions = (body for body in bodies if isinstance(body, MaterializationRecord))
        candidates = [note.name for note in self.group.column_notes if note.copy_of]
        for version in versions:
            candidates.extend(version.content.columns)
        return self.find_disallowed_columns(candidates)


@dataclass(frozen=True, slots=True)
class PermittedPartition(PermittedGroup):
    """One output partition, with the intent that requested it and the permit that allows it."""

    item: OutputPartition
    intent: Intent
    permit: Permit

    def get_input_ids(self) -> Iterable[bytes]:
        return (*self.group.inputs, *self.item.inputs)

    def get_vote_outcomes(self, find: FindRecord) -> dict[str, Outcome]:
        """Return the outcome that each member voted for on this output, keyed by member.

        `find` looks up the permit's votes by ID. Votes that it can't find are omitted.
        """
        return get_outcomes_by_member(self.claim.index, map(find, self.permit.votes))


def is_claim_within_intent(claim: Claim, intent: Intent) -> bool:
    """Check whether an intent has the group and the partitions that one of a permit's claims refers to."""
    if claim.index >= len(intent.classes):
        return False
    return all(last < len(intent.classes[claim.index].items) for _, last in claim.extent.items)


def list_permitted_groups(intent: Intent, claims: Iterable[Claim]) -> list[PermittedGroup]:
    """Return the groups of an intent's outputs that a valid permit allows, each with its part of the permit.

    A stored permit may be invalid, so a claim on a group that the intent doesn't have is skipped.
    """
    groups = intent.classes
    return [PermittedGroup(groups[claim.index], claim) for claim in claims if claim.index < len(groups)]


def iter_permitted_partitions(
    intent: Intent, permit: Permit, asset: str, partition: str
) -> Iterator[PermittedPartition]:
    """Yield an intent's permitted outputs for one asset and partition.

    An intent that a node built lists each partition only once, so it yields at most one output. The search stops early
    if the permit refers to outputs that the intent doesn't have.
    """
    for claim in permit.claims:
        if claim.index >= len(intent.classes):
            return
        group = intent.classes[claim.index]
        ranges = claim.extent.items
        if group.asset != asset:
            continue
        if ranges and ranges[-1][1] >= len(group.items):
            return
        for index in _iter_partition_indices(group, partition):
            if any(first <= index <= last for first, last in ranges):
                yield PermittedPartition(group, claim, group.items[index], intent, permit)


def _iter_partition_indices(group: PartitionGroup, partition: str) -> Iterator[int]:
    """Yield each position at which a partition key appears in a group of outputs.

    After the first match, the rest of the group is scanned only if the caller keeps iterating.
    """
    first = group.find_partition_index(partition)
    if first is not None:
        yield first
        yield from (i for i, item in enumerate(group.items) if item.partition == partition and i != first)


def match_permitted_partition(
    version: MaterializationRecord, intent: Intent, permit: Permit
) -> PermittedPartition | None:
    """Return the intent's output that `version` corresponds to, or `None` if the permit doesn't allow that output.

    The asset, partition, version number, and previous version must all match.
    """
    for permitted in iter_permitted_partitions(intent, permit, version.asset, version.partition):
        if (permitted.item.generation, permitted.item.previous) == (version.generation, version.previous):
            return permitted
    return None


def find_permitted_partition(version: MaterializationRecord, find: FindRecord) -> PermittedPartition | None:
    """Look up a version's intent and permit, and return the permitted output that the version corresponds to.

    Return `None` if the intent or the permit can't be found, or if the permit doesn't allow the version.
    """
    intent = find(version.intent)
    permit = find(version.permit)
    if intent is None or not isinstance(intent.body, Intent):
        return None
    if permit is None or not isinstance(permit.body, Permit):
        return None
    return match_permitted_partition(version, intent.body, permit.body)


def get_outcomes_by_member(index: int, votes: Iterable[ReadableRecord | None]) -> dict[str, Outcome]:
    """Return each vote's outcome for the partition group at `index`, keyed and sorted by member."""
    outcomes = {
        vote.member: vote.body.judgements[index].outcome
        for vote in votes
        if vote is not None and isinstance(vote.body, Vote) and index < len(vote.body.judgements)
    }
    return dict(sorted(outcomes.items()))


def collect_outcome_causes(outcomes: Iterable[Outcome]) -> tuple[Cause, ...]:
    return merge_reasons(*(outcome.causes for outcome in outcomes))


def get_unpermitted_outcome_kind(outcomes: Iterable[Outcome]) -> OutcomeKind:
    """Return *refuse* or *defer* for outputs that weren't permitted, given the outcomes that members voted for.

    The result is *refuse* if any vote refuses the outputs, and *defer* otherwise.
    """
    return (
        OutcomeKind.REFUSE
        if any(outcome.mode is OutcomeKind.REFUSE for outcome in outcomes)
        else OutcomeKind.DEFER
    )

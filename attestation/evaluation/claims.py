"""Reads a decision: which claim of a permit allows an output, and what the claim withholds from it.

This is the only reading. The judgement and the offline check use it for each input, the node before it records work,
and `why`, `lineage`, `audit` and the formats for what they tell. It verifies nothing: `lineage.py` checks that a
version, its start, its permit and its intent belong together.

An intent can have several permits, and an asset can be in several of its classes. So the reading of a version begins
with the permit that the version names, and looks for the version's own item.

Columns have the spelling of records (`protocol/serialization/name_escaping.py`).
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
    """A record that was verified: just now, or when it was stored."""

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
    """A class of an intent, with the claim that permits it. The claim has the mode and the obligations."""

    group: PartitionGroup
    claim: Claim

    def get_input_ids(self) -> Iterable[bytes]:
        return self.group.collect_input_ids()

    def list_allowed_columns(self) -> list[str]:
        """The declared columns that the claim allows, in their order."""
        return list_columns_in_extent(self.claim.extent, self.group.columns)

    def get_withheld_keys(self) -> frozenset[bytes]:
        """The keys of the columns that the claim withholds by their class. Empty if the output declares its columns."""
        classified = () if self.group.columns else self.claim.state.column_classes
        return get_withheld_keys(classified, self.claim.obligations)

    def find_withholding_classes(self, column: str) -> set[str]:
        """The classes for which the claim withholds a column, also under a name that a join gave it."""
        keys, exemption_key = compute_matching_keys(column), compute_exemption_key(self.group.asset, column)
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
        """Those of some columns that the claim does not allow, ascending."""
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
        """The declared columns that the claim withholds, in their order.

        If the output declares none, the claim withholds columns by their keys. Its copies, and the inputs that are
        held, give the names.
        """
        if self.group.listed:
            # A table with a kept personal column gets no record, so nothing took such a column out.
            personal = (entry for entry in self.claim.state.column_classes if entry.column_class == PERSONAL)
            personal_keys = {key for entry in personal for key in entry.to_key_set()}
            outside = list_columns_outside_extent(self.claim.extent, self.group.columns)
            return [name for name in outside if compute_column_key(name) not in personal_keys]
        if not self.get_withheld_keys():
            return list_columns_outside_extent(self.claim.extent, self.group.columns)
        bodies = (record.body for record in map(find, self.get_input_ids()) if record is not None)
        versions = (body for body in bodies if isinstance(body, MaterializationRecord))
        copies = (note.name for note in self.group.column_notes if note.copy_of)
        return self.find_disallowed_columns(
            [*copies, *(name for version in versions for name in version.content.columns)]
        )


@dataclass(frozen=True, slots=True)
class PermittedPartition(PermittedGroup):
    """One output, with the intent that asks for it and the permit that allows it."""

    item: OutputPartition
    intent: Intent
    permit: Permit

    def get_input_ids(self) -> Iterable[bytes]:
        return (*self.group.inputs, *self.item.inputs)

    def get_vote_outcomes(self, find: FindRecord) -> dict[str, Outcome]:
        """The outcome for this output in each vote of the permit that is held, by member."""
        return get_outcomes_by_member(self.claim.index, map(find, self.permit.votes))


def list_permitted_groups(intent: Intent, claims: Iterable[Claim]) -> list[PermittedGroup]:
    """The claims of a sound permit, each with its class."""
    return [PermittedGroup(intent.classes[claim.index], claim) for claim in claims]


def iter_permitted_partitions(
    intent: Intent, permit: Permit, asset: str, partition: str
) -> Iterator[PermittedPartition]:
    """The items for a partition of an asset that a permit allows. An intent that a node has drafted has at most one.

    The search ends at a claim that names a class or an item which the intent lacks.
    """
    for claim in permit.claims:
        if claim.index >= len(intent.classes):
            return
        group, ranges = intent.classes[claim.index], claim.extent.items
        if group.asset != asset:
            continue
        if ranges and ranges[-1][1] >= len(group.items):
            return
        for index in _iter_partition_indices(group, partition):
            if any(first <= index <= last for first, last in ranges):
                yield PermittedPartition(group, claim, group.items[index], intent, permit)


def _iter_partition_indices(group: PartitionGroup, partition: str) -> Iterator[int]:
    """The indices of the items for a partition. The search goes through all items only if the first does not serve."""
    first = group.find_partition_index(partition)
    if first is not None:
        yield first
        yield from (i for i, item in enumerate(group.items) if item.partition == partition and i != first)


def match_permitted_partition(
    version: MaterializationRecord, intent: Intent, permit: Permit
) -> PermittedPartition | None:
    """The item that a version fills; None if the permit allows no item with its slot."""
    for permitted in iter_permitted_partitions(intent, permit, version.asset, version.partition):
        if (permitted.item.generation, permitted.item.previous) == (version.generation, version.previous):
            return permitted
    return None


def find_permitted_partition(version: MaterializationRecord, find: FindRecord) -> PermittedPartition | None:
    """How a version was permitted; None if its intent or its permit is not held, or does not allow it."""
    intent, permit = find(version.intent), find(version.permit)
    if intent is None or not isinstance(intent.body, Intent):
        return None
    if permit is None or not isinstance(permit.body, Permit):
        return None
    return match_permitted_partition(version, intent.body, permit.body)


def get_outcomes_by_member(index: int, votes: Iterable[ReadableRecord | None]) -> dict[str, Outcome]:
    """The outcome that each of some votes gives to a class, in the order of their members."""
    outcomes = {
        vote.member: vote.body.judgements[index].outcome
        for vote in votes
        if vote is not None and isinstance(vote.body, Vote)
    }
    return dict(sorted(outcomes.items()))


def collect_outcome_causes(outcomes: Iterable[Outcome]) -> tuple[Cause, ...]:
    return merge_reasons(*(outcome.causes for outcome in outcomes))


def get_unpermitted_outcome_kind(outcomes: Iterable[Outcome]) -> OutcomeKind:
    """The mode of a class that a decision does not permit: it is refused if a vote refuses it, and waits otherwise."""
    return (
        OutcomeKind.REFUSE
        if any(outcome.mode is OutcomeKind.REFUSE for outcome in outcomes)
        else OutcomeKind.DEFER
    )

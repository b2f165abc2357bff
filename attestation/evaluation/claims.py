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
from comity.protocol.bodies.outcome import Cause, Extent, Outcome, OutcomeKind, indices_of, union
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    column_key,
    exempting_key,
    folded,
    keys_of,
    keys_withheld,
)


class ReadableRecord(Protocol):
    """A record that was verified: just now, or when it was stored."""

    @property
    def member(self) -> str: ...

    @property
    def body(self) -> object: ...


FindRecord: TypeAlias = Callable[[bytes], ReadableRecord | None]


def columns_within(extent: Extent, columns: Sequence[str]) -> list[str]:
    kept = indices_of(extent.columns)
    return [name for index, name in enumerate(columns) if index in kept]


def columns_outside(extent: Extent, columns: Sequence[str]) -> list[str]:
    kept = indices_of(extent.columns)
    return [name for index, name in enumerate(columns) if index not in kept]


@dataclass(frozen=True, slots=True)
class PermittedGroup:
    """A class of an intent, with the claim that permits it. The claim has the mode and the obligations."""

    group: PartitionGroup
    claim: Claim

    def inputs(self) -> Iterable[bytes]:
        return self.group.all_inputs()

    def columns_kept(self) -> list[str]:
        """The declared columns that the claim allows, in their order."""
        return columns_within(self.claim.extent, self.group.columns)

    def keys_withheld(self) -> frozenset[bytes]:
        """The keys of the columns that the claim withholds by their class. Empty if the output declares its columns."""
        classed = () if self.group.columns else self.claim.state.column_classes
        return keys_withheld(classed, self.claim.obligations)

    def classes_withholding(self, column: str) -> set[str]:
        """The classes for which the claim withholds a column, also under a name that a join gave it."""
        keys, exempting = keys_of(column), exempting_key(self.group.asset, column)
        withheld = (
            (entry, keys_withheld([entry], self.claim.obligations))
            for entry in self.claim.state.column_classes
        )
        return {entry.column_class for entry, gone in withheld if keys & gone and exempting not in gone}

    def columns_beyond(self, columns: Iterable[str]) -> list[str]:
        """Those of some columns that the claim does not allow, ascending."""
        if self.group.listed:
            kept = set(map(folded, self.columns_kept()))
            return sorted({name for name in columns if folded(name) not in kept})
        if self.group.columns:
            return sorted(set(columns).difference(self.columns_kept()))
        withheld = self.keys_withheld()
        matching = {name for name in columns if column_key(name) in withheld} if withheld else set[str]()
        return sorted(filter(self.classes_withholding, matching))

    def columns_withheld(self, find: FindRecord) -> list[str]:
        """The declared columns that the claim withholds, in their order.

        If the output declares none, the claim withholds columns by their keys. Its copies, and the inputs that are
        held, give the names.
        """
        if self.group.listed:
            # A table with a kept personal column gets no record, so nothing took such a column out.
            personal = (entry for entry in self.claim.state.column_classes if entry.column_class == PERSONAL)
            stopping = {key for entry in personal for key in entry.key_set()}
            outside = columns_outside(self.claim.extent, self.group.columns)
            return [name for name in outside if column_key(name) not in stopping]
        if not self.keys_withheld():
            return columns_outside(self.claim.extent, self.group.columns)
        bodies = (record.body for record in map(find, self.inputs()) if record is not None)
        versions = (body for body in bodies if isinstance(body, MaterializationRecord))
        copies = (note.name for note in self.group.column_notes if note.copy_of)
        return self.columns_beyond(
            [*copies, *(name for version in versions for name in version.content.columns)]
        )


@dataclass(frozen=True, slots=True)
class PermittedPartition(PermittedGroup):
    """One output, with the intent that asks for it and the permit that allows it."""

    item: OutputPartition
    intent: Intent
    permit: Permit

    def inputs(self) -> Iterable[bytes]:
        return (*self.group.inputs, *self.item.inputs)

    def outcomes(self, find: FindRecord) -> dict[str, Outcome]:
        """The outcome for this output in each vote of the permit that is held, by member."""
        return outcomes_on(self.claim.index, map(find, self.permit.votes))


def permitted_classes(intent: Intent, claims: Iterable[Claim]) -> list[PermittedGroup]:
    """The claims of a sound permit, each with its class."""
    return [PermittedGroup(intent.classes[claim.index], claim) for claim in claims]


def permitted_items(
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
        for index in _item_indices(group, partition):
            if any(first <= index <= last for first, last in ranges):
                yield PermittedPartition(group, claim, group.items[index], intent, permit)


def _item_indices(group: PartitionGroup, partition: str) -> Iterator[int]:
    """The indices of the items for a partition. The search goes through all items only if the first does not serve."""
    first = group.index_of(partition)
    if first is not None:
        yield first
        yield from (i for i, item in enumerate(group.items) if item.partition == partition and i != first)


def item_filled(version: MaterializationRecord, intent: Intent, permit: Permit) -> PermittedPartition | None:
    """The item that a version fills; None if the permit allows no item with its slot."""
    for permitted in permitted_items(intent, permit, version.asset, version.partition):
        if (permitted.item.generation, permitted.item.previous) == (version.generation, version.previous):
            return permitted
    return None


def read_version(made: MaterializationRecord, find: FindRecord) -> PermittedPartition | None:
    """How a version was permitted; None if its intent or its permit is not held, or does not allow it."""
    intent, permit = find(made.intent), find(made.permit)
    if intent is None or not isinstance(intent.body, Intent):
        return None
    if permit is None or not isinstance(permit.body, Permit):
        return None
    return item_filled(made, intent.body, permit.body)


def outcomes_on(index: int, votes: Iterable[ReadableRecord | None]) -> dict[str, Outcome]:
    """The outcome that each of some votes gives to a class, in the order of their members."""
    outcomes = {
        vote.member: vote.body.judgements[index].outcome
        for vote in votes
        if vote is not None and isinstance(vote.body, Vote)
    }
    return dict(sorted(outcomes.items()))


def causes_in(outcomes: Iterable[Outcome]) -> tuple[Cause, ...]:
    return union(*(outcome.causes for outcome in outcomes))


def mode_without_claim(outcomes: Iterable[Outcome]) -> OutcomeKind:
    """The mode of a class that a decision does not permit: it is refused if a vote refuses it, and waits otherwise."""
    return (
        OutcomeKind.REFUSE
        if any(outcome.mode is OutcomeKind.REFUSE for outcome in outcomes)
        else OutcomeKind.DEFER
    )

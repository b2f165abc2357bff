"""Defines the index rows with which a store finds intents and materializations by asset, run, and input version.

Each row is derived from a single record, so the order in which records arrive doesn't matter. The store writes the rows
in the same transaction as the record's body, and removes them together with it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final

from comity.node.store.rows import RecordRow
from comity.node.store.state_rows import TableRow
from comity.protocol.bodies.execution import Intent, MaterializationRecord

INDEXED_KINDS: Final = ("intent", "actuation")


class OutputRow(TableRow, frozen=True):
    """An index row for an asset that an intent would write.

    A single row covers all of the intent's partitions of that asset, of which there may be thousands.
    """

    table = "outputs"
    asset: str
    at: int
    row: int
    member: str
    run: str
    first_partition: str
    last_partition: str


class VersionRow(TableRow, frozen=True):
    """An index row for a committed version of an asset.

    `has_subjects` is true if the version has an index of the people that its rows are about.
    """

    table = "versions"
    asset: str
    row: int
    has_subjects: bool


class InputRow(TableRow, frozen=True):
    """An index row that says that an intent or a materialization record has one particular version as an input.

    `promoted` is true if the reader is a materialization record whose own version was committed.
    """

    table = "inputs"
    version: bytes
    promoted: bool
    row: int


def derive_index_rows(record: RecordRow) -> Iterator[TableRow]:
    """Yield the index rows for an intent or materialization record, or nothing if its body can't be read."""
    if record.kind == "intent" and (intent := record.read_body(Intent)) is not None:
        partitions: defaultdict[str, list[str]] = defaultdict(list)
        for group in intent.classes:
            partitions[group.asset] += (item.partition for item in group.items)
        for asset, keys in partitions.items():
            yield OutputRow(
                asset, record.at, record.row_number, record.member, intent.run.run, min(keys), max(keys)
            )
        yield from (
            InputRow(version, promoted=False, row=record.row_number) for version in intent.collect_input_ids()
        )
    elif record.kind == "actuation" and (actuation := record.read_body(MaterializationRecord)) is not None:
        promoted = record.has_outcome("promoted")
        if promoted:
            yield VersionRow(actuation.asset, record.row_number, actuation.subjects is not None)
        yield from (InputRow(version, promoted, record.row_number) for version in actuation.inputs)

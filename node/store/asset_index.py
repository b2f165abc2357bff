"""The rows by which a store finds intents and actuations: by asset, by run, and by the versions that they read.

The rows follow from a record alone, so the order in which records arrive does not matter. A store writes them in the
same transaction as the body of the record, and removes them with it.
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
    """An asset that an intent would make. One row stands for all of its partitions, which may be thousands."""

    table = "outputs"
    asset: str
    at: int
    row: int
    member: str
    run: str
    first_partition: str
    last_partition: str


class VersionRow(TableRow, frozen=True):
    """A promoted actuation of an asset, which may name an index of subjects."""

    table = "versions"
    asset: str
    row: int
    has_subjects: bool


class InputRow(TableRow, frozen=True):
    """A version that an intent or an actuation reads. `promoted` says that the reader is a version, too."""

    table = "inputs"
    version: bytes
    promoted: bool
    row: int


def derive_index_rows(record: RecordRow) -> Iterator[TableRow]:
    """The rows of a record. It has none if its body cannot be read."""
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

"""Finds the writes whose rows a partitioned table contained at some time.

Nothing limits a dbt model to the partitions that its record cites. Its SQL can read every row of an input, and each of
its builds either replaces its own table or adds to it, whichever partition the build is for.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import chain
from typing import Final

from comity.node.core.core import CoalitionCore
from comity.node.derived_state.record_gaps import is_known_view
from comity.node.derived_state.versions import (
    CoalitionVersion,
    Version,
    get_version_record,
    list_latest_versions,
    list_records_across_coalitions,
)
from comity.node.store.rows import RecordRow, iter_pages
from comity.node.store.state_rows import VersionRelationRow
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.serialization.verified import AnyRecord

_PAGE_ROWS: Final = 1000


@dataclass(frozen=True, slots=True)
class Moment:
    """A time in whole seconds and, in the coalitions that recorded it, the row number that makes it exact."""

    at: int
    rows: Mapping[CoalitionCore, int]

    @classmethod
    def from_records(cls, records: Collection[tuple[CoalitionCore, AnyRecord]]) -> Moment:
        rows = {core: core.store.get_row_number(record.id) for core, record in records}
        return cls(max(record.header.at for _, record in records), rows)

    def is_after(self, core: CoalitionCore, at: int, row_number: int) -> bool:
        return at <= self.at and row_number < self.rows.get(core, sys.maxsize)


NOW: Final = Moment(sys.maxsize, {})


@dataclass(frozen=True, slots=True)
class PartitionWrite:
    """A version of a partition. Loading its record verifies a signature, which is too slow to repeat for thousands."""

    core: CoalitionCore
    row: RecordRow
    body: MaterializationRecord
    state: GovernanceState | None

    def load(self) -> CoalitionVersion:
        return self.core, get_version_record(self.core, self.row.id)


def _find_relation_row(core: CoalitionCore, version: Version) -> VersionRelationRow | None:
    body = version.body
    return core.coalitions.node_state.find(
        VersionRelationRow, version.header.realm, body.asset, body.partition
    )


def is_dbt_model(core: CoalitionCore, version: Version) -> bool:
    """Check whether dbt has ever built a version's partition."""
    return _find_relation_row(core, version) is not None


def is_dbt_build(core: CoalitionCore, version: Version) -> bool:
    """Check whether dbt built this version, and not the code that wrote the asset before or after dbt did."""
    body = version.body
    if body.partition and body.content.bound_by != "nothing":
        return False
    row = _find_relation_row(core, version)
    return row is not None and body.generation <= row.generation


def is_in_same_table(version: CoalitionVersion, others: Collection[CoalitionVersion]) -> bool:
    """Check whether dbt built a version and at least one other, all with the same target."""
    if not others or not all(is_dbt_build(*pair) for pair in (version, *others)):
        return False
    rows = (_find_relation_row(*pair) for pair in (version, *others))
    return len({row.relation for row in rows if row}) == 1


def select_partitions_in_table(core: CoalitionCore, version: Version, partitions: Iterable[str]) -> list[str]:
    """Return those of an asset's partitions that dbt last built into the same relation as a version's partition."""
    own = _find_relation_row(core, version)
    rows = core.coalitions.node_state.find_all(VersionRelationRow, version.header.realm, version.body.asset)
    shared = {row.partition for row in rows if own and row.relation == own.relation}
    return sorted(shared.intersection(partitions))


def list_step_moments(core: CoalitionCore, version: Version) -> list[Moment]:
    """Return when a version was recorded and, unless its intent has been pruned, when its step began."""
    records = list_records_across_coalitions(core, version)
    intents = [
        (each, intent) for each, record in records if (intent := each.record_set.get(record.body.intent))
    ]
    return [Moment.from_records(each) for each in (records, intents) if each]


def find_last_writes(core: CoalitionCore, asset: str, realm: str, moment: Moment) -> list[CoalitionVersion]:
    """Return the last write to a table before a moment, in any partition. Coalitions may differ within one second."""
    found: list[CoalitionVersion] = []
    for coalition in core.coalitions:
        before = moment.rows.get(coalition, sys.maxsize)
        while row := coalition.store.find_version_before(coalition.coalition, asset, before, moment.at):
            version = coalition.record_set.get(row.id, MaterializationRecord)
            if version is not None and version.header.realm == realm:
                found.append((coalition, version))
                break
            before = row.row_number
    latest = max((version.header.at for _, version in found), default=0)
    return [pair for pair in found if pair[1].header.at == latest]


def list_partition_writes(core: CoalitionCore, asset: str, realm: str) -> list[PartitionWrite]:
    """Return every recorded version of an asset's partitions, oldest first."""
    writes: list[PartitionWrite] = []
    for coalition in core.coalitions:
        pages = iter_pages(partial(coalition.store.list_versions, coalition.coalition, asset), _PAGE_ROWS)
        for row in chain.from_iterable(pages):
            header = row.read_header()
            body = row.read_body(MaterializationRecord)
            if header and body and body.partition and header.realm == realm:
                writes.append(PartitionWrite(coalition, row, body, header.governance))
    return sorted(writes, key=lambda write: (write.row.at, write.row.row_number))


def iter_partitioned_tables(inputs: Iterable[CoalitionVersion]) -> Iterator[CoalitionVersion]:
    """Yield the newest version of each of this organization's partitioned tables among some inputs, or behind views."""
    seen = set[str]()
    pending = sorted(inputs, key=lambda pair: -pair[1].header.at)
    for core, version in pending:
        body = version.body
        if body.asset in seen or version.member != core.identity.member:
            continue
        seen.add(body.asset)
        if body.partition:
            yield core, version
        # The node remembers only whether the latest version is a view.
        latest = list_latest_versions(core, body.asset, body.partition, version.header.realm)
        if any(is_known_view(*pair) for pair in latest):
            sources = core.record_set.get_all(body.inputs, MaterializationRecord)
            pending += sorted(((core, each) for each in sources), key=lambda pair: -pair[1].header.at)

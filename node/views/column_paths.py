"""Traces a column back through its input versions to its source columns, and reports where the records stop.

Versions in which a column has the same status, classes, and mask share one entry, so a year of partitions is one box in
the diagram, while a version that was masked differently gets its own. The generators run on the worker thread, and
yield after each version and each batch of inputs so that votes don't wait.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Generator, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.invalidation import get_retraction_outcomes
from comity.node.client.stored_data_responses import GapEntry, StoredDataWarning
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import iter_cross_coalition_inputs, load_intent_state
from comity.node.derived_state.filter_lists import get_filter_list_names
from comity.node.derived_state.record_gaps import find_record_gaps
from comity.node.derived_state.versions import Version, list_latest_versions
from comity.node.views.column_facts import (
    ColumnFacts,
    DecidedVersion,
    EdgeKind,
    find_stated_sources,
    iter_source_columns,
    read_column_facts,
)
from comity.node.views.column_origins import find_column_spelling
from comity.node.views.stored_data import convert_gaps_to_entries, list_partition_warnings
from comity.node.views.version_disclosures import compile_epoch
from comity.protocol.bodies.contradictions import VersionSlot, get_version_slot
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.column_classes import fold_case
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.serialization.name_escaping import AssetName, unescape_column_name

PATH_COLUMNS_MAX: Final = 100
"""The number of distinct columns in one path. Each version of a column takes about two milliseconds."""
EXTRA_VERSIONS_MAX: Final = 100
"""The number of versions in one path beyond each column's first. It is a separate limit, so that partitions can't crowd
out the source columns.
"""
COLUMN_VERSIONS_MAX: Final = 31
"""The number of versions of one column in a path, which covers a month of daily partitions. It keeps an asset that has
many partitions, or that reads itself, from using up `EXTRA_VERSIONS_MAX`.
"""
VERSION_INPUTS_MAX: Final = 1_000
"""The number of one version's inputs that are searched, which leaves part of `INPUTS_MAX` for upstream versions."""
INPUTS_MAX: Final = 3_000
"""The number of inputs that are searched in one path. Loading that many from the store takes about a second."""
INPUTS_PER_BATCH: Final = 25
"""The number of inputs that are searched before yielding, which takes about a hundredth of a second."""

StopCode: TypeAlias = Literal[
    "no_inputs",
    "adopted",
    "no_columns",
    "input_without_columns",
    "input_unrecorded",
    "removed",
    "partner_missing",
    "partner_private",
    "no_source",
    "source_not_found",
    "older_rows",
    "limit",
]
"""A reason why the records don't show all of a column's sources. `static/column_path.js` explains each one."""
_Located: TypeAlias = tuple[CoalitionCore, Version]


@dataclass(slots=True)
class PathColumn:
    """A column on a path, in one or more versions of its asset.

    Attributes:
        versions: The versions, nearest first.
        sources: The column's sources, each as the `index` of another column and the evidence for that edge.
        stops: The reasons why the records stop here, each with the assets or columns that it concerns.
        warnings: The first warning with each code. Like `gaps`, it covers only versions that are still the latest.
    """

    index: int
    facts: ColumnFacts
    versions: list[Version] = field(default_factory=list[Version])
    sources: set[tuple[int, EdgeKind]] = field(default_factory=set[tuple[int, EdgeKind]])
    stops: dict[StopCode, set[str]] = field(default_factory=dict[StopCode, set[str]])
    warnings: dict[str, StoredDataWarning] = field(default_factory=dict[str, StoredDataWarning])
    gaps: dict[str, GapEntry] = field(default_factory=dict[str, GapEntry])
    invalidated: int = 0

    def add_stop(self, code: StopCode, names: Iterable[str] = ()) -> None:
        self.stops.setdefault(code, set()).update(names)


class ColumnTracer:
    """Traces one column, breadth first.

    Attributes:
        columns: The columns on the path, nearest first.
        missing: The IDs of the records that a coalition's other members may be able to supply.
    """

    def __init__(self) -> None:
        self.columns: dict[ColumnFacts, PathColumn] = {}
        self.missing = defaultdict[CoalitionCore, set[bytes]](set)
        self._visited: dict[tuple[VersionSlot | bytes, str], PathColumn] = {}
        self._version_counts = Counter[tuple[str, str]]()
        self._queue = deque[tuple[PathColumn, list[DecidedVersion], str]]()
        self._governance: dict[bytes, Governance | None] = {}
        self._inputs_left = INPUTS_MAX

    def trace(self, core: CoalitionCore, version: Version, column: str) -> Generator[None]:
        """Fill `columns`, starting with the given column of a version. `column` is escaped as in records."""
        yield from self._visit(core, version, column)
        while self._queue:
            yield from self._follow_inputs(*self._queue.popleft())

    def _visit(
        self, core: CoalitionCore, version: Version, column: str
    ) -> Generator[None, None, PathColumn | None]:
        """Add a version's column to the path, or return `None` if that would exceed a limit."""
        slot = get_version_slot(version)
        key = (slot or version.id, column)
        name = (version.body.asset, column)
        if key in self._visited:
            return self._visited[key]
        if not self._has_room_for(name):
            return None
        yield
        self._version_counts[name] += 1
        # Coalitions that the organization has left count too, because their permits applied at the time.
        is_own = version.member == core.identity.member
        records = dict(core.coalitions.find_versions_in_slot(slot) if slot and is_own else ()) | {
            core: version
        }
        decisions = {other: self._load_decision(other, record) for other, record in records.items()}
        decided = list(filter(None, decisions.values()))
        facts = read_column_facts(version, decided, column)
        entry = self._visited[key] = self.columns.setdefault(facts, PathColumn(len(self.columns), facts))
        entry.versions.append(version)
        entry.invalidated += any(
            get_retraction_outcomes(other.record_set, record) for other, record in records.items()
        )
        _add_warnings(entry, core, version)
        for other, record in records.items():
            if decisions[other] is None:
                self._report_missing(entry, other, (record.body.intent, record.body.permit), is_own=is_own)
        if decided and facts.status != "absent":
            self._queue.append((entry, decided, column))
        return entry

    def _has_room_for(self, name: tuple[str, str]) -> bool:
        counts = self._version_counts
        if name not in counts:
            return len(counts) < PATH_COLUMNS_MAX
        return counts[name] < COLUMN_VERSIONS_MAX and counts.total() - len(counts) < EXTRA_VERSIONS_MAX

    def _load_decision(self, core: CoalitionCore, version: Version) -> DecidedVersion | None:
        record_set = core.record_set
        permitted = find_permitted_partition(version.body, record_set.get)
        if permitted is None:
            return None
        epoch = record_set.epochs.get(permitted.permit.epoch)
        if epoch is not None and epoch.id not in self._governance:
            self._governance[epoch.id] = compile_epoch(core, epoch.id)
        return DecidedVersion(core, version, permitted, self._governance.get(permitted.permit.epoch))

    def _report_missing(
        self, entry: PathColumn, core: CoalitionCore, ids: Iterable[bytes], *, is_own: bool
    ) -> None:
        entry.add_stop("removed" if is_own else "partner_missing")
        if not is_own:
            self.missing[core].update(ids)

    def _follow_inputs(
        self, entry: PathColumn, decided: Sequence[DecidedVersion], column: str
    ) -> Generator[None]:
        """Connect a version's column to its sources, and report each reason why there may be others."""
        yield
        stated = find_stated_sources(decided, column)
        first = decided[0]
        if first.permitted.intent.run.is_adoption:
            entry.add_stop("adopted")
        elif OLDER_ROWS_SUFFIX in first.version.body.content.media_type:
            entry.add_stop("older_rows")
        is_declared = any(find_column_spelling(column, record.permitted.group.columns) for record in decided)
        if entry.facts.status == "unlisted" and not stated and not is_declared:
            entry.add_stop("no_columns")
            return
        inputs, is_complete = yield from self._load_inputs(entry, decided)
        unread, doubtful = _find_unread_filter_lists(decided, {version.body.asset for _, version in inputs})
        # Filter lists come last. One that the step may have read is matched by name only if no other input matches.
        inputs.sort(key=lambda pair: pair[1].body.asset in unread or pair[1].body.asset in doubtful)
        matched = set[str]()
        for count, (core, version) in enumerate(inputs, 1):
            if count % INPUTS_PER_BATCH == 0:
                yield
            known = _list_known_columns(core, version)
            sources: list[tuple[str, EdgeKind]] = list(iter_source_columns(column, stated, known))
            if version.body.asset in unread or (version.body.asset in doubtful and matched):
                # A stated source has no asset, so it refers to a list only if no other input has that column.
                sources = [
                    (name, kind)
                    for name, kind in sources
                    if kind != "name" and fold_case(name) not in matched
                ]
            elif not sources and not version.body.content.columns:
                entry.add_stop("input_without_columns", [version.body.asset])
                is_complete = False
            for name, kind in sources:
                matched.add(fold_case(name))
                if source := (yield from self._visit(core, version, name)):
                    entry.sources.add((source.index, kind))
                else:
                    entry.add_stop("limit")
        if unmatched := [unescape_column_name(name) for name in stated if fold_case(name) not in matched]:
            entry.add_stop("source_not_found", unmatched)
        elif is_complete and not matched and not first.permitted.intent.run.is_adoption:
            searched = {version.body.asset for _, version in inputs} - unread
            entry.add_stop("no_source" if searched else "no_inputs", searched)

    def _load_inputs(
        self, entry: PathColumn, decided: Sequence[DecidedVersion]
    ) -> Generator[None, None, tuple[list[_Located], bool]]:
        """Return a version's inputs, newest first, and whether those are all of them."""
        # Every coalition's record covers all inputs, but it specifies exact partitions only within that coalition.
        record = min(decided, key=lambda record: len(record.permitted.group.crossings))
        core = record.core
        group = record.permitted.group
        slots = [slot for _, slot in iter_cross_coalition_inputs(core, record.version)]
        references: list[bytes | VersionSlot] = [*record.version.body.inputs, *slots]
        selected = references[: min(VERSION_INPUTS_MAX, self._inputs_left)]
        self._inputs_left -= len(selected)
        if len(selected) < len(references):
            entry.add_stop("limit")
        inputs: list[_Located] = []
        for count, reference in enumerate(selected, 1):
            if count % INPUTS_PER_BATCH == 0:
                yield
            if not isinstance(reference, bytes):
                inputs += (found := core.coalitions.find_versions_in_slot(reference)[:1])
                if not found:
                    entry.add_stop("removed")
            elif version := core.record_set.get(reference, MaterializationRecord):
                inputs.append((core, version))
            else:
                self._report_missing(entry, core, [reference], is_own=core.is_sole_member)
        is_complete = len(inputs) == len(references)
        parents = {record.permitted.intent.classes[index].asset for index in group.parents}
        if is_complete and (unrecorded := parents - {version.body.asset for _, version in inputs}):
            entry.add_stop("input_unrecorded", unrecorded)
            is_complete = False
        if group.crossings and not slots:
            entry.add_stop("removed" if record.version.member == core.identity.member else "partner_private")
            is_complete = False
        inputs.sort(key=lambda pair: (-pair[1].header.at, pair[1].body.asset, pair[1].body.partition))
        return inputs, is_complete


def _find_unread_filter_lists(
    decided: Sequence[DecidedVersion], inputs: set[str]
) -> tuple[set[str], set[str]]:
    """Return the inputs that only filtered a version's rows, and the filter lists for which that is unknown.

    Signed records list a filter list like any other input, so only the writer's node knows whether the step read it.
    """
    reads: dict[str, bool] = {}
    names = set[str]()
    for record in decided:
        body = record.version.body
        reads |= load_intent_state(record.core, body.intent).list_reads.get(body.asset, {})
        names.update(get_filter_list_names(record.permitted.claim.obligations))
    lists = {asset for asset in inputs if names & {asset, AssetName.from_id(asset).path}}
    if decided[0].permitted.intent.run.is_adoption:
        return lists, set()
    return {asset for asset, is_read in reads.items() if not is_read}, lists - reads.keys()


def _list_known_columns(core: CoalitionCore, version: Version) -> Sequence[str]:
    """Return the columns that a version's record lists, or else the declared columns that its permit allows."""
    if version.body.content.columns:
        return version.body.content.columns
    permitted = find_permitted_partition(version.body, core.record_set.get)
    return permitted.list_allowed_columns() if permitted is not None else ()


def _add_warnings(entry: PathColumn, core: CoalitionCore, version: Version) -> None:
    slot = (version.body.asset, version.body.partition, version.header.realm)
    if any(latest.id == version.id for _, latest in list_latest_versions(core, *slot)):
        for warning in list_partition_warnings(core, *slot):
            entry.warnings.setdefault(warning["code"], warning)
        for gap in convert_gaps_to_entries(find_record_gaps(core, version)):
            entry.gaps.setdefault(gap["kind"], gap)

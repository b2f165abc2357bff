"""Writes an output to one of Comity's stores: restricts or samples it, stages it in portions, copies it to partners.

An output in a store of Comity. It is staged where no reader looks, read back, recorded, and then put in place.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import cast

from comity.node.client import NodeError, PermittedOutput
from comity.protocol.serialization.name_escaping import AssetName, asset_spelled
from comity.steps.lifecycle import versions
from comity.steps.lifecycle.errors import WriteRefused, unanswered
from comity.steps.lifecycle.output import OutputWriter
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.storage.declared_columns import NOTHING, DeclaredColumns
from comity.steps.storage.input_asset import finish_recorded
from comity.steps.storage.interfaces import AssetPartition, portions
from comity.steps.storage.samples_and_previews import IN_PLACE, kept_in, sample_of
from comity.steps.storage.store import Store
from comity.steps.tables.formats import UnwritableError


class StagedOutput(OutputWriter):
    """A table for each slot, or the store's description of one that the work has written itself.

    Many partitions are staged some at a time: `record` goes on with the next. Call `close` at the end.

    Attributes:
        to_apply: the part of the permit that is still to be applied, if the table has met the rest.
        kind: the kind of table that readers get if they ask for none; by default the table's own.
        must_fit: whether a written table is checked whole, also if only a sample of it is kept.
    """

    to_apply: PermittedOutput | None = None
    kind = ""
    must_fit = False

    def __init__(
        self,
        course: StepLifecycle,
        store: Store,
        tables: Mapping[AssetPartition, object],
        declared: Callable[[AssetPartition], DeclaredColumns] = lambda _: NOTHING,
    ) -> None:
        super().__init__(course, tables, dict(tables))
        self._store, self._declared, self._folder = store, declared, kept_in(course.answer)
        self._storage = store.storage(self._folder)
        self._portions: Iterator[Sequence[NewVersion]] = iter(())
        self._staged: Sequence[NewVersion] = ()
        self._has_lazy_table = False

    def describe(self, value: object) -> object:
        return self._store.described(value)

    def apply(self) -> None:
        _finish_earlier_writes(self.course, self._store, self.slots)
        tables = cast("dict[AssetPartition, object]", self.value)
        prepared = (self.prepare(version, tables.pop(version.slot)) for version in self.versions)
        self._portions = iter(portions(prepared, lambda version: version.prepared))
        self._stage_next()

    def prepare(self, version: NewVersion, table: object) -> NewVersion:
        """Give a version the permitted part of its table, in the form that the store keeps. Nothing is written.

        If the work wrote a table that exceeds the permit, the store restricts it, or sets `beyond` to have it refused.
        A sampled run restricts a sample instead. With `must_fit`, the whole written table has to pass first.
        """
        permitted = self.to_apply or version.permitted
        version.declared = self._declared(version.slot)
        is_written, is_sample = self._store.is_written(table), self.course.answer.way == "sampled"
        if is_written and (self.must_fit or not is_sample):
            version.prepared = self._storage.adopt(table, permitted)
            version.restricted = version.prepared.restricted
            needs_sampling = is_sample and version.prepared.beyond is None
            if not needs_sampling:
                return version
        from comity.steps.enforcement.restriction import restricted
        from comity.steps.tables.column_checks import with_empty_texts
        from comity.steps.tables.data_frames import PANDAS, is_lazy, kind_of, with_kind

        self._has_lazy_table |= is_lazy(table)
        kind = self.kind or kind_of(table)
        is_pandas_frame = kind_of(table) == PANDAS and not is_written
        if is_sample:
            table = sample_of(self._store.table_written(table) if is_written else table)
        version.restricted = restricted(table, permitted)
        kept = version.restricted.table
        if is_pandas_frame and getattr(kept, "num_rows", None) == 0:
            kept = with_empty_texts(kept, version.declared.types)
        version.prepared = self._storage.prepare(with_kind(kept, kind))
        return version

    def _stage_next(self) -> bool:
        self.close()
        self._staged = next(self._portions, ())
        if self._staged:
            versions.stage(self._storage, self._staged)
        return bool(self._staged)

    def check(self) -> None:
        """Note the problem of each version that must not be promoted. `record` discards it, and raises the error.

        A version fails if its data break the permit or its declared columns. A failed blocking check or changed code
        fails all versions of the portion.
        """
        versions.read_back(self._storage, self._staged)
        try:
            for version in self._staged:
                self.course.require_promotable(version.slot)
            # Tables that are not lazy were all computed before the first one was staged.
            code_may_have_run = self._has_lazy_table or self._staged[0] is self.versions[0]
            if code_may_have_run:
                self.course.require_same_code()
        except UnwritableError as exc:
            for version in self._staged:
                version.problem = version.problem or exc
        for version in self._staged:
            if version.output.is_shared:
                self._send_shared(version)

    def _send_shared(self, version: NewVersion) -> None:
        """Give the node the file of a checked version. If the node does not take it, the version is discarded."""
        from comity.steps.lifecycle import sharing

        stored = version.measured
        if version.problem is not None or stored is None or not stored.columns:
            return
        write = self._storage.shared_file(version.staged, version.prepared)
        try:
            shared = sharing.send_file(version.output, write, stored if sharing.is_file(stored) else None)
        except sharing.UploadRejectedError as exc:
            version.problem = exc
        except UnwritableError as exc:
            self.course.client.warn(f"Partners will not be able to fetch {version.slot.words()}: {exc}")
        else:
            version.measured = replace(stored, shared=shared)

    def record(self) -> None:
        """Record and promote the versions, and give partners their copies. Later portions are checked here."""
        versions.commit(self._storage, self._staged, self.course.worked_ms(), self._after_promotion)
        while self._stage_next():
            self.check()
            versions.commit(self._storage, self._staged, self.course.worked_ms(), self._after_promotion)

    def _after_promotion(self, version: NewVersion) -> None:
        self.course.recorded(version)
        member = AssetName.of_id(version.permitted.asset).member
        copies = self._store.copies(member, version.slot) if self._folder == IN_PLACE else None
        if copies is not None:
            from comity.protocol.exchange.sidecar import with_salt

            is_whole = version.prepared.parts is None and not version.output.sealed
            data = version.prepared.data if is_whole else None
            sidecar = with_salt(version.sidecar, version.prepared.salt_beside)
            version.copied = copies.make(self.course.client, version.actuation, data, sidecar)

    def discard(self) -> None:
        """Delete the staged versions of which the node was not told."""
        for version in self._staged:
            if version.staged is not None and version.became == "not_made":
                self._storage.discard(version.staged)
                version.staged = None

    def close(self) -> None:
        """Release locks and memory. The next process settles a version that is still staged."""
        versions.release(self._storage, self._staged)


def _finish_earlier_writes(course: StepLifecycle, store: Store, slots: Sequence[AssetPartition]) -> None:
    """Promote staged versions whose writer ended after the node had recorded them."""
    folder = kept_in(course.answer)
    for slot in store.storage(folder).unsettled(slots):
        asset = store.own(asset_spelled(slot.name), slot.path)
        try:
            own = asset if folder == IN_PLACE else asset.apart(folder)
            finish_recorded(course.client, own, slot.partition, course.answer.apart)
        except NodeError as exc:
            what = f"Cannot verify the data that an earlier run staged for {slot.words()}"
            raise unanswered(WriteRefused, what, exc, course.answer) from exc

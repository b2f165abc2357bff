"""Writes an output to one of Comity's stores, and copies it to partners.

The output is restricted or sampled, and staged in batches in a location that readers don't use. It is then read back,
recorded, and committed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import cast

from comity.node.client import NodeError, PermittedOutput
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name
from comity.steps.lifecycle import versions
from comity.steps.lifecycle.errors import WriteRefused, translate_node_error
from comity.steps.lifecycle.output import OutputWriter
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.storage.declared_columns import NO_DECLARED_COLUMNS, DeclaredColumns
from comity.steps.storage.input_asset import recover_interrupted_writes
from comity.steps.storage.interfaces import AssetPartition, iter_write_batches
from comity.steps.storage.samples_and_previews import IN_PLACE, get_output_folder, sample_rows
from comity.steps.storage.store import Store
from comity.steps.tables.formats import UnwritableError


class StagedOutput(OutputWriter):
    """An output that is staged in one of Comity's stores, and committed only after the node has recorded it.

    For each partition, the constructor takes either a table, or a reference to a table that the step wrote directly.
    Partitions are staged in batches. Only the first batch is staged up front, and the `record` method stages the rest.
    Call `close` when you are done.

    Attributes:
        remaining_permit: If the table is an agent's query result, the part of the permit that wasn't already applied to
            the queried tables.
        kind: The DataFrame library, such as pandas, in which the table is loaded by default when it is read. If this is
            empty, the library of the written table is used.
        checks_whole_table: Whether a directly written table is checked in full even in the `sampled` execution mode,
            which stores only a sample.
    """

    remaining_permit: PermittedOutput | None = None
    kind = ""
    checks_whole_table = False

    def __init__(
        self,
        lifecycle: StepLifecycle,
        store: Store,
        tables: Mapping[AssetPartition, object],
        declared: Callable[[AssetPartition], DeclaredColumns] = lambda _: NO_DECLARED_COLUMNS,
    ) -> None:
        super().__init__(lifecycle, tables, dict(tables))
        self._store = store
        self._declared = declared
        self._folder = get_output_folder(lifecycle.response)
        self._storage = store.get_storage(self._folder)
        self._batches: Iterator[Sequence[NewVersion]] = iter(())
        self._staged: Sequence[NewVersion] = ()
        self._has_lazy_table = False

    def get_comparable_tables(self, value: object) -> object:
        return self._store.resolve_written_tables(value)

    def apply_permit(self) -> None:
        _finish_earlier_writes(self.lifecycle, self._store, self.slots)
        tables = cast("dict[AssetPartition, object]", self.value)
        prepared = (self.prepare(version, tables.pop(version.slot)) for version in self.versions)
        self._batches = iter(iter_write_batches(prepared, lambda version: version.prepared))
        self._stage_next_batch()

    def prepare(self, version: NewVersion, table: object) -> NewVersion:
        """Apply the permit to a table, and convert the result to the store's format so that it can be staged.

        The converted table is saved in `version.prepared`, and nothing is written yet. A table that the step wrote
        directly may violate the permit. The store then either restricts the table, or marks it with `permit_violation`
        so that it is rejected later.

        In the `sampled` execution mode, only a sample of the rows is restricted and kept. If `checks_whole_table` is
        set, a directly written table must still comply with the permit in full before it is sampled.
        """
        permitted = self.remaining_permit or version.permitted
        version.declared = self._declared(version.slot)
        is_written = self._store.is_written_table(table)
        is_sample = self.lifecycle.response.way == "sampled"
        if is_written and (self.checks_whole_table or not is_sample):
            version.prepared = self._storage.import_written_table(table, permitted)
            version.restricted = version.prepared.restricted
            needs_sampling = is_sample and version.prepared.permit_violation is None
            if not needs_sampling:
                return version
        if is_written and (sample := self._storage.prepare_written_sample(table, permitted)) is not None:
            version.prepared = sample
            version.restricted = sample.restricted
            return version
        from comity.steps.enforcement.id_mismatches import mark_as_agent_result
        from comity.steps.enforcement.restriction import restrict_table
        from comity.steps.tables.column_checks import cast_null_columns_to_string
        from comity.steps.tables.data_frames import PANDAS, get_default_table_kind, is_lazy, with_table_kind

        self._has_lazy_table |= is_lazy(table)
        kind = self.kind or get_default_table_kind(table)
        is_pandas_frame = get_default_table_kind(table) == PANDAS and not is_written
        if is_sample:
            table = sample_rows(self._store.read_written_table(table) if is_written else table)
        if self.remaining_permit is not None:
            permitted = mark_as_agent_result(permitted)
        version.restricted = restrict_table(table, permitted, preserve_order=self._storage.stores_categories)
        permitted_table = version.restricted.table
        if is_pandas_frame and getattr(permitted_table, "num_rows", None) == 0:
            permitted_table = cast_null_columns_to_string(permitted_table, version.declared.types)
        version.prepared = self._storage.prepare(with_table_kind(permitted_table, kind))
        return version

    def _stage_next_batch(self) -> bool:
        self.close()
        self._staged = next(self._batches, ())
        if self._staged:
            versions.stage_versions(self._storage, self._staged)
        return bool(self._staged)

    def check(self) -> None:
        """Check the staged versions, and set the `problem` attribute of each version that must not be committed.

        A version fails if its data violates the permit or doesn't match its declared columns. Every version in the
        batch fails if a blocking asset check has failed, or if the step's code has changed. The `record` method later
        discards a failed version and raises its error.
        """
        versions.verify_staged_versions(self._storage, self._staged)
        try:
            for version in self._staged:
                self.lifecycle.require_committable(version.slot)
            # Tables that aren't lazy were all computed before the first table was staged.
            code_may_have_run = self._has_lazy_table or self._staged[0] is self.versions[0]
            if code_may_have_run:
                self.lifecycle.require_code_unchanged()
        except UnwritableError as exc:
            for version in self._staged:
                version.problem = version.problem or exc
        for version in self._staged:
            if version.output.is_shared:
                self._upload_shared_file(version)

    def _upload_shared_file(self, version: NewVersion) -> None:
        """Upload a checked version's file to the node for partners. A rejected upload discards the version."""
        from comity.steps.lifecycle import sharing

        stored = version.measured
        if version.problem is not None or stored is None or not stored.columns:
            return
        write = self._storage.create_shared_file_writer(version.staged, version.prepared)
        try:
            shared = sharing.upload_shared_file(
                version.output, write, stored if sharing.is_stored_as_file(stored) else None
            )
        except sharing.UploadRejectedError as exc:
            version.problem = exc
        except UnwritableError as exc:
            self.lifecycle.client.warn(f"Partners will not be able to fetch {version.slot.describe()}: {exc}")
        else:
            version.measured = replace(stored, shared=shared)

    def record(self) -> None:
        """Have the node record the new versions, commit them, and give partners their copies.

        Partitions are processed in batches. This method also stages and checks every batch after the first.
        """
        versions.record_and_commit(
            self._storage, self._staged, self.lifecycle.compute_elapsed_ms(), self._on_committed
        )
        while self._stage_next_batch():
            self.check()
            versions.record_and_commit(
                self._storage, self._staged, self.lifecycle.compute_elapsed_ms(), self._on_committed
            )
        if self._folder == IN_PLACE:
            self._storage.warn_about_leftover_data(self.slots[0], self.lifecycle.client.warn)

    def _on_committed(self, version: NewVersion) -> None:
        self.lifecycle.on_version_recorded(version)
        member = AssetName.from_id(version.permitted.asset).member
        copies = self._store.get_partner_copies(member, version.slot) if self._folder == IN_PLACE else None
        if copies is not None:
            from comity.protocol.exchange.sidecar import replace_sidecar_salt

            is_whole = version.prepared.stream_writer is None and not version.output.sealing_keys
            data = version.prepared.data if is_whole else None
            sidecar = replace_sidecar_salt(version.sidecar, version.prepared.unsealed_salt)
            version.copied = copies.write_copies(self.lifecycle.client, version.actuation, data, sidecar)

    def discard(self) -> None:
        """Delete the staged versions that were never reported to the node."""
        for version in self._staged:
            if version.staged is not None and version.state == "not_made":
                self._storage.discard(version.staged)
                version.staged = None

    def close(self) -> None:
        """Release locks and memory. If a version is still staged, the next process commits or discards it."""
        versions.release_versions(self._storage, self._staged)


def _finish_earlier_writes(lifecycle: StepLifecycle, store: Store, slots: Sequence[AssetPartition]) -> None:
    """Commit any staged versions whose writing process exited after the node had recorded them."""
    folder = get_output_folder(lifecycle.response)
    for slot in store.get_storage(folder).filter_possibly_staged(slots):
        asset = store.get_own_asset(escape_asset_name(slot.name), slot.path)
        try:
            stored_asset = asset if folder == IN_PLACE else asset.with_isolated_storage(folder)
            recover_interrupted_writes(
                lifecycle.client, stored_asset, slot.partition, lifecycle.response.apart
            )
        except NodeError as exc:
            what = f"Cannot verify the data that an earlier run staged for {slot.describe()}"
            raise translate_node_error(WriteRefused, what, exc, lifecycle.response) from exc

"""Stages an export or a filter list in a temporary directory, and refuses permits that the command can't use."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any, cast

from comity.node.client import CodedReason
from comity.node.client.export_schemas import REVIEW_COMMAND, ExportTerms
from comity.node.client.file_layout import FileLayout
from comity.node.client.step_schemas import PermittedOutput
from comity.protocol.serialization.name_escaping import quote_asset_for_shell
from comity.steps.enforcement.column_names import find_replaced_columns
from comity.steps.enforcement.export_checks import format_column_names
from comity.steps.enforcement.written_csv import require_no_merged_columns
from comity.steps.export import mistakes
from comity.steps.export.layout_storage import ExportWriter, TemporaryStore
from comity.steps.export.needed_columns import SAMPLE_ROWS, open_source_rows
from comity.steps.export.source import Source
from comity.steps.lifecycle.errors import WriteRefused
from comity.steps.lifecycle.exports import report_table_columns
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.locations import StoreLocation
from comity.steps.tables.arrow import Table
from comity.steps.tables.batches import BatchedTable
from comity.steps.tables.column_values import tee_first_batches
from comity.steps.tables.formats import FileFormat
from comity.steps.tables.table_inspection import find_column_names


class StagedLocation(StoreLocation):
    """A file in a temporary directory, which is written only as a recorded production version."""

    def __init__(
        self, asset: Asset, folder: Path, file_format: FileFormat, writer: ExportWriter | None = None
    ) -> None:
        store = TemporaryStore(
            folder, name=f"table.{file_format}", format=file_format, versions=0, writer=writer
        )
        super().__init__(asset, store)
        self.file = store.file
        self.digest = ""
        self.allowlist: list[str] = []

    def require_writable(self, lifecycle: StepLifecycle) -> None:
        response = lifecycle.response
        if response.in_audit_mode:
            command = f"comity audit-mode end {quote_asset_for_shell(self.asset.name)}"
            raise self._refuse(
                lifecycle, f"it is in audit mode, in which nothing is enforced. Run `{command}`"
            )
        if not lifecycle.has_permit:
            raise self._refuse(lifecycle, "no policy covers it. Add an entry for it, and publish the policy")
        if response.apart or response.way != "staged":
            mode = response.apart or f"the execution mode {response.way}"
            raise self._refuse(
                lifecycle, f"the step runs in {mode}, whose results must stay out of production"
            )
        super().require_writable(lifecycle)

    def open_source(self, source: Source, *, is_recorded: bool) -> Any:
        """Return an Arrow batch reader over the source's rows. Call this after `require_writable`."""
        del is_recorded
        return source.open_reader()

    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        version = super().commit(lifecycle)
        if version is None or version.measured is None or version.state != "promoted":
            raise self._refuse(lifecycle, "its result was not recorded as a production version")
        self.digest = version.measured.digest
        return version

    def _refuse(self, lifecycle: StepLifecycle, reason: str) -> WriteRefused:
        text = f"`comity export` cannot write {self.asset.name}, because {reason}."
        return WriteRefused(text, [CodedReason("export_not_sendable", message=text)], lifecycle.response)


class ExportLocation(StagedLocation):
    """The staged file of an export, which must be closed, and must need neither sealing nor a review of the result."""

    def __init__(
        self,
        asset: Asset,
        folder: Path,
        file_format: FileFormat,
        expected: mistakes.Expectations,
        layout: FileLayout | None = None,
    ) -> None:
        self.writer = ExportWriter(layout or FileLayout(separator=","))
        super().__init__(asset, folder, file_format, self.writer)
        self._file_format: FileFormat = file_format
        self._expected = expected
        self._lifecycle: StepLifecycle | None = None
        self._sample: Table | None = None

    def count_writable_rows(self, table: BatchedTable) -> int:
        """Format and count a dry run's permitted rows, to raise the errors that writing them would."""
        return self.writer.count_writable_rows(table, self._file_format)

    def require_writable(self, lifecycle: StepLifecycle) -> None:
        super().require_writable(lifecycle)
        if lifecycle.should_seal(self.name):
            coalitions = ", ".join(lifecycle.response.sealed_by)
            raise self._refuse(
                lifecycle,
                "it must be sealed, and the file is sent unencrypted. To send data from a sealed source, give the"
                " export an entry without a wildcard, and with a data class that is not sealed, in the policy of each"
                f" coalition that seals it{f' ({coalitions})' if coalitions else ''}. Publish each policy with"
                " `comity policy publish --coalition NAME`. Any other members must sign the change",
            )
        if lifecycle.response.salted:
            raise self._refuse(
                lifecycle,
                "its policy requires an approval of each result (`each_version`), and the file is sent as soon as"
                " it is recorded. Require an approval of the step instead",
            )
        permitted = lifecycle.require_permitted_output(self.name, "")
        if not self.writer.layout.is_default and permitted.asset in lifecycle.response.shared:
            raise self._refuse(
                lifecycle,
                "it is also shared with a partner, whose node can read only the default layout. Remove the layout",
            )
        self.allowlist = permitted.columns
        self._lifecycle = lifecycle

    @property
    def permitted(self) -> PermittedOutput:
        """What the permit allows. The output's start adds its keys and its subject column."""
        assert self._lifecycle is not None  # noqa: S101  # the step has a permit
        return self._lifecycle.require_permitted_output(self.name, "")

    def open_source(self, source: Source, *, is_recorded: bool) -> Any:
        rows = open_source_rows(source, self.permitted, is_recorded=is_recorded)
        self._sample = rows.sample
        return rows.reader

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        super().write(lifecycle, self.check_source(lifecycle, table))

    def check_source(self, lifecycle: StepLifecycle, table: object) -> object:
        """Refuse an export without an allowlist, or with a mistake in its first rows, and return the rows to write."""
        permitted = lifecycle.require_permitted_output(self.name, "")
        if permitted.export is not None and permitted.export.kind == "listed":
            return self._inspect_source(lifecycle, table)
        terms = permitted.export or ExportTerms("open")
        if terms.kind == "any":
            raise self._refuse(
                lifecycle, 'its entry has keep = ["*"]. List the columns that may be sent instead'
            )
        names = find_column_names(table) or []
        unlisted = replace(permitted, columns=[], export=replace(terms, kind="unlisted"))
        report_table_columns(unlisted, table, lambda value: value, lifecycle.exports.report_columns)
        raise _build_first_run_error(lifecycle, self.asset.name, permitted, names)

    def _inspect_source(self, lifecycle: StepLifecycle, table: object) -> object:
        """Check the first rows, which the step would otherwise load with all others, and return the rows to write."""
        first = self._sample
        reader = table
        self._sample = None
        if first is None:
            first, reader = cast("tuple[Table, Any]", tee_first_batches(table))
        sample = first.slice(0, SAMPLE_ROWS)
        # A copied column needs a second decision, which a dry run can't request.
        if lifecycle.response.intent:
            for name in {entry.asset for entry in lifecycle.request.inputs}:
                lifecycle.track_loaded_input(name, sample)
            lifecycle.check_column_copies(self.name, sample, lambda value: value)
            lifecycle.precompared_outputs.add(self.asset.slot.name)

        permitted = lifecycle.require_permitted_output(self.name, "")
        if self._expected.is_separator_detected:
            require_no_merged_columns(sample, permitted)
        mistakes.require_no_nested_fields(sample.schema, permitted)
        mistakes.require_lists_used(
            permitted, self._expected.lists, lifecycle.response.filter_lists, sample.column_names
        )
        mistakes.require_no_duplicate_of_replaced(sample, permitted)
        mistakes.require_no_duplicate_of_withheld(sample, permitted, lifecycle)
        if self._file_format == "csv":
            mistakes.require_csv_types(sample.schema, permitted)
        allows_missing = self._expected.allows_missing_columns
        warning = mistakes.check_allowlisted_columns(
            sample.column_names, permitted, allows_missing=allows_missing
        )
        if warning:
            lifecycle.client.warn(warning)
        mistakes.require_layout_columns(
            self.writer.layout, sample.column_names, permitted, allows_missing=allows_missing
        )
        self.writer.note_source(sample.schema, find_replaced_columns(sample.column_names, permitted))
        return reader


def _build_first_run_error(
    lifecycle: StepLifecycle, name: str, permitted: PermittedOutput, columns: list[str]
) -> WriteRefused:
    review = permitted.export.review if permitted.export is not None else REVIEW_COMMAND
    where = "on the node's machine, in" if lifecycle.client.is_worker else "in"
    text = (
        f"{name} has no allowlist yet. Its source has the columns {format_column_names(columns)}. To choose"
        f" which ones may be sent, run `{review}` {where} the directory that contains comity/policy.toml."
        " Then run this command again."
    )
    if permitted.export is None:
        text += ' If its entry has data_class = "internal", change that to "outgoing" and publish the policy first.'
    cause = CodedReason("export_unlisted", {"asset": permitted.asset}, message=text)
    return WriteRefused(text, [cause], lifecycle.response)

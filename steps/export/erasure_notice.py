"""Reads a recipient's list of erasures, and writes the notice of those people whom the recipient received.

The notice is built only from the IDs whose hashes the node has selected, so nothing else in the list's source can reach
the recipient.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, replace
from itertools import chain
from typing import Any, Final

from comity.libraries.data_subjects.id_formats import has_other_format
from comity.libraries.data_subjects.person_hashes import (
    convert_to_ascii_upper,
    encode_hashes,
    hash_person,
    hash_spelling,
)
from comity.libraries.data_subjects.subject_index import canonicalize_subject, normalize_spelling
from comity.libraries.openpgp import strip_encrypted_suffix
from comity.libraries.phrases import format_count
from comity.node.client import CodedReason, NodeClient, NodeError, PermittedOutput
from comity.node.client.erasure_schemas import (
    HASHES_MAX,
    ErasureListRequest,
    ErasureListResponse,
    NoticeFileRequest,
    NoticeTarget,
)
from comity.node.client.file_layout import FileLayout, resolve_layout
from comity.node.client.file_names import NameValues, format_file_name
from comity.node.client.permit_values import PermitValues
from comity.node.client.recipient_client import fetch_erasure_keys, report_erasure_list
from comity.node.client.recipient_schemas import RECIPIENTS_FILE, Erasures, Feed, RecipientEntry
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM, ROW_FILTERS
from comity.steps.enforcement.column_names import resolve_column_obligations
from comity.steps.enforcement.masking import replace_values
from comity.steps.export import feeds
from comity.steps.export.attempts import ExportAttempt
from comity.steps.export.command import report_file_errors
from comity.steps.export.file_source import FileSource
from comity.steps.export.file_urls import FileUrl
from comity.steps.export.filter_lists import ListImport
from comity.steps.export.layout_storage import ExportWriter
from comity.steps.export.packing import StagedFile
from comity.steps.export.report import ExportReport
from comity.steps.export.source import Source
from comity.steps.lifecycle.errors import StepDeferred, StepError, StepRefused, translate_node_error
from comity.steps.python_api.step import Version, log
from comity.steps.tables.arrow import pa, serialize_table
from comity.steps.tables.batches import BatchedTable, to_batches
from comity.steps.tables.csv_batches import has_raw_cells
from comity.steps.tables.csv_cells import STREAMED_CELLS_METADATA
from comity.steps.tables.csv_header import ExpectedColumns
from comity.steps.tables.formats import CsvSettings
from comity.steps.tables.layout_writer import LayoutWriter
from comity.steps.tables.subjects import collect_subjects

NOTICE_LABEL: Final = "erasures"
"""Stands for a notice where a result or a message would have an export's name."""


class ErasureList:
    """A recipient's list of erasures, as it is now.

    Raises:
        `StepRefused`, `ConfigError`: if the list can't be read.
    """

    def __init__(self, client: NodeClient, entry: RecipientEntry, settings: Erasures) -> None:
        self._client = client
        self._entry = entry
        self._settings = settings
        listed = settings.source
        reader = ListImport(
            "the list of erasures", listed.source, listed.id_column, CsvSettings(**asdict(listed.csv))
        )
        with report_file_errors(f"Cannot read the list of erasures of {entry.key}"):
            source = _create_source(reader, settings.database)
            source.identify()
            with source.open_snapshot():
                ids = reader.read_ids(source.open_reader())
            subjects = collect_subjects(ids.column_names[0], ids.column_names, lambda _: [ids])
        # An empty string stands for the rows without an ID, so that they are reported like any other format.
        texts = [*subjects.texts, ""] if subjects.has_blanks else subjects.texts
        self._normalized = {text: normalize_spelling(text) for text in texts}
        self._ids = sorted(texts)

    def _spell(self, position: int, spelling: str) -> str:
        """Return a listed ID in a spelling that the node has found in the recipient's files."""
        text = self._ids[position]
        if spelling == "mixed":
            return text
        return (
            convert_to_ascii_upper(self._normalized[text]) if spelling == "upper" else self._normalized[text]
        )

    def report(self, target: NoticeTarget | None = None) -> ErasureListResponse:
        """Send the list's hashes to the node, which plans a notice if there is a `target`."""
        request = ErasureListRequest(self._entry.key, len(self._ids), {}, target)
        try:
            index = fetch_erasure_keys(self._client, request)
            people_max = HASHES_MAX // (2 * len(index.keys) or 1)
            if len(self._ids) > people_max:
                text = (
                    f"The list of erasures of {self._entry.key} has more than {people_max:,} people."
                    f" In comity/{RECIPIENTS_FILE}, replace it with a view or a file of the recent erasures."
                )
                raise StepRefused(text, [CodedReason("export_not_sendable", message=text)])

            # The node expects the IDs in other formats at the end.
            unusual = set[str]()
            if index.formats:
                unusual = {
                    each for each in self._ids if has_other_format(self._normalized[each], index.formats)
                }
            self._ids.sort(key=unusual.__contains__)
            for check, key in index.keys.items():
                pairs = ((hash_person(key, each), hash_spelling(key, each)) for each in self._ids)
                request.hashes[check] = encode_hashes(chain.from_iterable(pairs))
            return report_erasure_list(self._client, replace(request, other_formats=len(unusual)))
        except NodeError as exc:
            raise translate_node_error(StepRefused, "Cannot check the list of erasures", exc) from exc

    def update_backlog(self) -> None:
        """Report the list after a delivery has ended, and warn about the people who need someone's attention."""
        backlog = self.report()
        key = self._entry.key
        if backlog.still_sent:
            log.warning(
                "Comity: The files of %s still have %s from its list of erasures. Delete those people from the source,"
                " or put them on the feed's opt-out list.",
                key,
                format_count(backlog.still_sent, "ID"),
            )
        if backlog.misformatted:
            log.warning(
                "Comity: The list of erasures of %s has %s with a missing ID, a note, or another format than its"
                " files, as in `C-1001` for `C1001`, matching nobody. Write each ID as the source does.",
                key,
                format_count(backlog.misformatted, "row"),
            )
        if backlog.by_hand:
            log.warning(
                "Comity: Someone has to tell %s about %s that no notice can list. Afterward, run `comity export"
                " --recipient %s --told-by-hand`.",
                key,
                format_count(backlog.by_hand, "erasure"),
                key,
            )

    def stage_notice(
        self,
        files: Sequence[tuple[Feed, StagedFile, PermittedOutput]],
        values: NameValues,
        confirmed_people: int,
        report: ExportReport,
    ) -> StagedFile | None:
        """Write the notice that accompanies a delivery's files, or return `None` if it would list nobody.

        Raises:
            `StepDeferred`: if the notice needs a confirmation, or would replace one whose people it can't repeat.
            `StepRefused`: if the delivery's ZIP file would replace such a notice.
        """
        entry = self._entry
        name = format_file_name(self._settings.name, values)
        location = entry.to + format_file_name(entry.zip or self._settings.name, values)
        destination = FileUrl.parse(feeds.convert_to_driver_url(location))
        report.destination = destination.display
        report.name_in_zip = name if entry.zip else ""
        by_record = {each[1].version.record: each for each in files}
        plan = self.report(NoticeTarget(list(by_record), destination.display, confirmed_people))
        if plan.unrepeated:
            raise _build_replacement_error(entry, destination.display, plan)
        if plan.waiting:
            raise build_confirmation_error(entry.key, plan.waiting)
        if plan.is_unmatched:
            log.warning(
                "Comity: Nobody on the list of erasures of %s was found in its files. If it has received some of them,"
                " check that the list writes their IDs as the source does, with any prefix and leading zeros.",
                entry.key,
            )
        if not plan.number:
            return None

        # Write the IDs as the recipient has them.
        feed, file, permitted = by_record[plan.version]
        column = next(each for each in file.version.columns if each.casefold() == plan.column)
        ids: list[str] = []
        for spelling, positions in plan.positions.items():
            ids += (self._spell(position, spelling) for position in positions)
        content = replace(destination, path=strip_encrypted_suffix(name))
        with report_file_errors("Cannot write the erasure notice"):
            table = pa.table({column: _apply_masks(ids, column, permitted, plan)}).sort_by(column)
            table = _convert_to_feed_type(table, file.writer)
            data, heading = _format_notice(table, feed.layout, file.writer, content)

        digest = hashlib.sha256(data).hexdigest()
        report.version = Version(NOTICE_LABEL, "", "", table.num_rows, (heading,), (), 0)
        return replace(
            file,
            file=io.BytesIO(data),
            digest=digest,
            version=report.version,
            columns=[heading],
            destination=destination,
            is_gzipped=content.is_gzipped,
            check=NoticeFileRequest(entry.key, plan.number, table.num_rows, digest),
            attempt=ExportAttempt("", None),
            report=report,
        )


def build_confirmation_error(key: str, people: int) -> StepDeferred:
    text = (
        f"The erasure notice would list more than a tenth of the people whom {key} gets, so it wasn't sent. Check the"
        f" list of erasures. If it is right, run `comity export --recipient {key} --confirm-erasures {people}`."
    )
    return StepDeferred(text, [CodedReason("erasures_unconfirmed", message=text)])


def _build_replacement_error(entry: RecipientEntry, destination: str, plan: ErasureListResponse) -> StepError:
    """Explain why an earlier notice can't be replaced. If it is in a ZIP file, that stops the whole delivery."""
    unsent = "The ZIP file" if entry.zip else "The erasure notice"
    setting = "`zip`" if entry.zip else "the `name` of `erasures`"
    text = (
        f"{unsent} wasn't sent, because it would replace {destination} without repeating"
        f" {format_count(plan.unrepeated, 'erased ID')} that {entry.key} may not have read yet. The next delivery with"
        " another name will list the new people who are on the list then. To send it now, put the earlier IDs back"
        f" on the list. To give every delivery its own name, add {{timestamp}} to {setting} in"
        f" comity/{RECIPIENTS_FILE}, and run `comity policy publish`."
    )
    if plan.waiting:
        text += f" {build_confirmation_error(entry.key, plan.waiting)}"
    error_type = StepRefused if entry.zip else StepDeferred
    return error_type(text, [CodedReason("export_not_sendable", message=text)])


def _create_source(reader: ListImport, database: str) -> Source:
    if database:
        from comity.steps.export.table_source import TableSource

        return TableSource(database, reader.source, is_list=True)
    source = FileSource(FileUrl.parse(reader.source), reader.csv)
    source.expected_columns = ExpectedColumns.from_names([reader.id_column], is_list=True)
    return source


def _apply_masks(ids: list[str], column: str, permitted: PermittedOutput, plan: ErasureListResponse) -> Any:
    """Return the distinct IDs as the feed's permit transforms them, but without its row filters."""
    masks = [each for each in resolve_column_obligations([column], permitted) if each.code not in ROW_FILTERS]
    masks = [each for each in masks if each.column == column]
    if [each.code for each in masks] != ([PSEUDONYM] if plan.is_pseudonymized else []):
        text = f"The erasure notice can't be written, because the record and the permit disagree about {column!r}."
        raise StepRefused(text, [CodedReason("export_not_sendable", message=text)])
    distinct = pa.array(sorted(set(ids)), pa.string())
    if not masks:
        return distinct
    return replace_values(
        distinct, masks[0], (permitted.values or PermitValues()).for_output(permitted.asset)
    )


def _convert_to_feed_type(table: Any, writer: ExportWriter) -> Any:
    """Give the IDs their feed's numeric type, because a layout formats and quotes a column according to its type."""
    column = table.column_names[0]
    if writer.schema is None or column not in writer.schema.names:
        return table
    kind = writer.schema.field(column).type
    if pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        # Earlier files may have had IDs that this type would change, such as `007`.
        with suppress(pa.ArrowException):
            numbers = table[column].cast(kind)
            if list(map(canonicalize_subject, numbers.to_pylist())) == table[column].to_pylist():
                return pa.table({column: numbers})
    return table


def _format_notice(
    table: Any, feed_layout: FileLayout, writer: ExportWriter, content: FileUrl
) -> tuple[bytes, str]:
    """Return the file in its feed's layout, and its column's heading."""
    column = table.column_names[0]
    if content.file_format == "parquet":
        return serialize_table(table, "parquet"), column
    own = [each for each in feed_layout.columns if each.column.casefold() == column.casefold()][:1]
    layout = resolve_layout(replace(feed_layout, columns=own), content.path.rpartition("/")[2])
    if writer.schema is not None and has_raw_cells(BatchedTable(writer.schema, iter(()))):
        table = table.replace_schema_metadata(STREAMED_CELLS_METADATA)
    chunks = LayoutWriter(to_batches(table), layout, writer.numbers).iter_chunks()
    return b"".join(chunks), own[0].heading if own else column

"""Reads a recipient's list of erasures, and writes the notice of those people whom the recipient received.

The notice is built only from the IDs whose hashes the node has selected, so nothing else in the list's source can reach
the recipient.
"""

from __future__ import annotations

import hashlib
import io
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any, Final

from comity.libraries.data_subjects.person_hashes import encode_hashes, hash_person
from comity.libraries.data_subjects.subject_index import normalize_spelling
from comity.libraries.openpgp import strip_encrypted_suffix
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
from comity.steps.export.packing import StagedFile
from comity.steps.export.report import ExportReport
from comity.steps.export.source import Source
from comity.steps.lifecycle.errors import StepDeferred, StepRefused, translate_node_error
from comity.steps.python_api.step import Version, log
from comity.steps.tables.arrow import pa, serialize_table
from comity.steps.tables.batches import to_batches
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
        self._written = {normalize_spelling(text): text for text in sorted(subjects.texts)}
        self._ids = sorted(filter(None, self._written))

    def _spell(self, normalized: str, spelling: str) -> str:
        if spelling == "upper":
            return normalized.encode().upper().decode()
        # Beyond its letter case, the list's spelling may have text that the recipient never got.
        written = self._written[normalized]
        return written if spelling == "mixed" and written.lower() == normalized else normalized

    def report(self, target: NoticeTarget | None = None) -> ErasureListResponse:
        """Send the list's hashes to the node, which plans a notice if there is a `target`."""
        request = ErasureListRequest(self._entry.key, len(self._ids), {}, target)
        try:
            keys = fetch_erasure_keys(self._client, request)
            if len(keys) * len(self._ids) > HASHES_MAX:
                text = (
                    f"The list of erasures of {self._entry.key} has more than {HASHES_MAX // len(keys):,} people."
                    f" In comity/{RECIPIENTS_FILE}, replace it with a view or a file of the recent erasures."
                )
                raise StepRefused(text, [CodedReason("export_not_sendable", message=text)])
            for check, key in keys.items():
                request.hashes[check] = encode_hashes(hash_person(key, person) for person in self._ids)
            return report_erasure_list(self._client, request)
        except NodeError as exc:
            raise translate_node_error(StepRefused, "Cannot check the list of erasures", exc) from exc

    def stage_notice(
        self,
        files: Sequence[tuple[Feed, StagedFile, PermittedOutput]],
        values: NameValues,
        confirmed_people: int,
        report: ExportReport,
    ) -> StagedFile | None:
        """Write the notice that accompanies a delivery's files, or return `None` if it would list nobody.

        Raises:
            `StepDeferred`: if the notice needs a confirmation.
        """
        entry = self._entry
        name = format_file_name(self._settings.name, values)
        location = entry.to + format_file_name(entry.zip or self._settings.name, values)
        destination = FileUrl.parse(feeds.convert_to_driver_url(location))
        report.destination = destination.display
        report.name_in_zip = name if entry.zip else ""
        by_record = {each[1].version.record: each for each in files}
        plan = self.report(NoticeTarget(list(by_record), destination.display, confirmed_people))
        if plan.waiting:
            text = (
                f"The erasure notice would list more than a tenth of the people whom {entry.key} gets, so it wasn't"
                " sent. Check the list of erasures. If it is right, run `comity export --recipient"
                f" {entry.key} --confirm-erasures {plan.waiting}`."
            )
            raise StepDeferred(text, [CodedReason("erasures_unconfirmed", message=text)])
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
            ids += (self._spell(self._ids[position], spelling) for position in positions)
        content = replace(destination, path=strip_encrypted_suffix(name))
        with report_file_errors("Cannot write the erasure notice"):
            table = pa.table({column: _apply_masks(ids, column, permitted, plan)}).sort_by(column)
            data, heading = _format_notice(table, feed.layout, content)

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


def _format_notice(table: Any, feed_layout: FileLayout, content: FileUrl) -> tuple[bytes, str]:
    """Return the file in its feed's layout, and its column's heading."""
    column = table.column_names[0]
    if content.file_format == "parquet":
        return serialize_table(table, "parquet"), column
    own = [each for each in feed_layout.columns if each.column.casefold() == column.casefold()][:1]
    layout = resolve_layout(replace(feed_layout, columns=own), content.path.rpartition("/")[2])
    return b"".join(LayoutWriter(to_batches(table), layout).iter_chunks()), own[0].heading if own else column

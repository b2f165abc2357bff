"""Checks an uploaded file against its permit, with the code that a cooperative step runs on its own output."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from comity.node.client import PermittedOutput
from comity.node.client.permit_values import PermitValues
from comity.node.client.runner_pipe import FileCheckJob, JobResult
from comity.node.client.share_schemas import CHECK_FAILED, TRANSFER_BROKEN, CheckedFile
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    REPLACEMENTS,
    WITHOUT_FLAGGED,
    ColumnObligation,
)
from comity.steps.enforcement.checking import RowOrigin, TableToCheck, require_within_permit, wrap_arrow_table
from comity.steps.enforcement.column_names import fold_case
from comity.steps.enforcement.export_checks import ContactFindings, validate_export_columns
from comity.steps.enforcement.json_columns import is_permitted_json
from comity.steps.enforcement.masking import satisfies_obligation
from comity.steps.enforcement.obligations import CountObligation, is_withholding_data
from comity.steps.enforcement.restriction import iter_nested_columns
from comity.steps.enforcement.written_csv import require_no_merged_columns
from comity.steps.share_checks.hidden_data import require_no_hidden_data
from comity.steps.share_checks.plaintext import open_plaintext
from comity.steps.share_checks.uploaded_tables import UploadedParquet, open_uploaded_table
from comity.steps.storage.interfaces import FileError
from comity.steps.tables.arrow import pa, pc, validate_column_names
from comity.steps.tables.formats import MEDIA_TYPES, UnwritableError
from comity.steps.tables.frame_layout import build_index_error, list_index_candidates


@dataclass(kw_only=True)
class _UploadedRows(TableToCheck):
    schema: Any
    permitted: PermittedOutput

    def find_nested_columns(self, names: Iterable[str]) -> Iterable[str]:
        del names
        return (
            name
            for name in iter_nested_columns(self.schema)
            if not is_permitted_json(self.schema, name, self.iter_batches([name]), self.permitted)
        )

    def satisfies_obligation(self, column_obligation: ColumnObligation, values: PermitValues) -> bool:
        """Also accept the text that a CSV file has for the numeric flags NaN and decimal zero, which aren't set."""
        name = column_obligation.column
        if column_obligation.code != WITHOUT_FLAGGED or self.schema.field(name).type != pa.string():
            return super().satisfies_obligation(column_obligation, values)
        flags = (
            pc.replace_substring_regex(part[name], r"^(NaN|0E-\d+)$", "0")
            for part in self.iter_batches([name])
        )
        return all(satisfies_obligation(column, column_obligation, values) for column in flags)

    def count_rows_below_minimum(self, obligation: CountObligation) -> int:
        """Count rows instead of people, because memory would grow with the number of people."""
        return super().count_rows_below_minimum(replace(obligation, person_column=""))


class _ReceivedRows(_UploadedRows):
    def scan_for_pii(self, permitted: PermittedOutput) -> ContactFindings:
        """Skip the scan, because a bundle doesn't list the `harmless` values that the writer exempted."""
        del permitted
        return {}


def run_check_job(job: FileCheckJob) -> JobResult:
    """Return a description of a compliant file, or the cause for which it is rejected. Neither contains any cell."""
    try:
        return JobResult(checked=_check_file(job))
    except UnwritableError as exc:
        # The usual advice for a finding is to edit a list that only the pipeline reads.
        return JobResult(
            exc.cause.code, exc.problem if exc.cause.code == "personal_kept" else exc.cause.message
        )
    except FileError as exc:
        if isinstance(exc.__cause__, OSError):
            return JobResult(CHECK_FAILED, f"The check could not use the disk: {exc.__cause__.strerror}.")
        return JobResult(
            TRANSFER_BROKEN, "The file isn't the version's content, sealed with the version's key."
        )
    except MemoryError:
        return JobResult(CHECK_FAILED, "The check exceeded its memory limit.")
    except Exception as exc:  # noqa: BLE001  # a parser's message may quote values
        if isinstance(exc, OSError) and exc.errno:
            return JobResult(CHECK_FAILED, f"The check could not use the disk: {exc.strerror}.")
        return JobResult(
            "not_a_table", f"The file is neither valid Parquet nor valid CSV ({type(exc).__name__})."
        )


def _check_file(job: FileCheckJob) -> CheckedFile:
    table = open_uploaded_table(open_plaintext(job))
    permitted = job.permitted
    if job.is_received:
        # A bundle doesn't list the classified columns that its writer searched for in JSON.
        permitted = replace(permitted, classified_keys="")
    names: list[str] = table.schema.names
    validate_column_names(names, for_record=False)
    if table.file_format == "csv":
        require_no_merged_columns(table.schema.empty_table(), permitted)
    # The check has no filter lists, and an export without columns has nothing to apply an obligation to.
    obligations = [each for each in permitted.obligations if names and each.code not in LIST_FILTERS]
    origin: RowOrigin = "added_to" if job.is_full or job.is_received else "restricted"
    rows_type = _ReceivedRows if job.is_received else _UploadedRows
    rows = rows_type(
        names,
        table.iter_batches,
        origin,
        fold_case,
        what="The file",
        schema=table.schema,
        permitted=permitted,
    )
    require_within_permit(rows, replace(permitted, obligations=obligations))
    if is_withholding_data(permitted):
        _require_permitted_index(table.schema, permitted)
    if job.is_full and is_withholding_data(permitted):
        validate_export_columns(names, permitted)
        if isinstance(table, UploadedParquet):
            require_no_hidden_data(table, permitted)
    index = list_index_candidates(table.schema)
    return CheckedFile(MEDIA_TYPES[table.file_format], table.size, table.rows, names, index)


def _require_permitted_index(schema: Any, permitted: PermittedOutput) -> None:
    """Reject a pandas index that has escaped the rules for columns, because it is unnamed or is stored as a range."""
    metadata: dict[str, Any] = schema.pandas_metadata or {}
    for level in metadata.get("index_columns", ()):
        if not isinstance(level, str):
            if level.get("name") is not None:
                ends = pa.table({str(level["name"]): [level["start"], level["start"] + level["step"]]})
                replacements = [each for each in permitted.obligations if each.code in REPLACEMENTS]
                index = replace(wrap_arrow_table(ends), what="The file's index")
                require_within_permit(index, replace(permitted, obligations=replacements))
        elif (
            level.startswith("__index_level_")
            and level in schema.names
            and not pa.types.is_integer(schema.field(level).type)
        ):
            raise build_index_error("contains data but has no name, so the policy cannot be applied to it")

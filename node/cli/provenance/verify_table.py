"""Compares a received table with its permit, for `comity verify --data`, and lists what that does and doesn't prove.

The file is untrusted, so only the subprocess in `steps/share_checks` parses it.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from comity.attestation.evaluation.claims import PermittedPartition
from comity.libraries.phrases import format_count
from comity.node.cli.provenance.verify_content import FILE_TYPES
from comity.node.client.file_layout import LAYOUT_MEDIA_TYPE
from comity.node.client.problems import RequestRefusedError
from comity.node.client.runner_pipe import (
    FileCheckJob,
    JobProcessError,
    can_check_files,
    create_file_check_process,
)
from comity.node.client.share_schemas import CHECK_FAILED, CheckedFile
from comity.node.client.step_schemas import CodedReason, PermittedOutput
from comity.protocol.bodies.execution import Content
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    PSEUDONYM,
    REPLACEMENTS,
    WITHOUT_FLAGGED,
    resolve_obligation_columns,
)
from comity.protocol.serialization.name_escaping import unescape_column_name

_CHECK_TIMEOUT_S: Final = 3_600.0
_OTHER_COALITION_HINT: Final = (
    "If a second coalition masks that column's class more strictly, ask the sender for that coalition's"
    " bundle."
)
_UNCHECKED: Final = {
    "pseudonym_key": "Whether the pseudonyms were computed with the writer's key. Only their format was checked.",
    "values": "Whether the values are true to the source, or contain personal data. The PII scan isn't repeated.",
    "metadata": "Whether the Parquet file has data outside its rows, such as in its metadata.",
}


@dataclass(frozen=True, slots=True)
class DataReport:
    """What was and wasn't checked in a file. Each sentence is keyed by a stable code."""

    file: str
    checked: dict[str, str] = field(default_factory=dict[str, str])
    not_checked: dict[str, str] = field(default_factory=dict[str, str])


def explain_skipped_table(content: Content, permitted: PermittedPartition) -> str:
    """Return the reason why a version's file can't be checked as a table here, or an empty string if it can."""
    if content.media_type == LAYOUT_MEDIA_TYPE and content.columns:
        return "it has a custom layout, which the record doesn't describe"
    group = permitted.group
    is_restricted = permitted.claim.obligations or len(permitted.list_allowed_columns()) < len(group.columns)
    # An export may go uninspected only if it has inputs and nothing to withhold. Otherwise, a writer could avoid the
    # checks by recording no columns.
    must_be_table = is_restricted or (group.listed and not list(permitted.get_input_ids()))
    if not (content.media_type in FILE_TYPES if content.columns else must_be_table):
        return "the writer didn't record it as a CSV or Parquet table"
    return "" if can_check_files() else "that requires the `tables` extra, on Linux or macOS"


def check_table(path: Path, content: Content, permitted: PermittedPartition, report: DataReport) -> None:
    """Check a table against its permit and its record, and add the results to `report`.

    Raises:
        `RequestRefusedError`: if the table violates either, or the check can't finish.
    """
    from comity.node.derived_state.step_responses import build_partition_output

    exempt = [name for name in content.columns if not permitted.find_withholding_classes(name)]
    output = replace(build_partition_output(permitted), exempt=list(map(unescape_column_name, exempt)))
    table = _run_checks(path, output)
    recorded = {unescape_column_name(name).casefold() for name in content.columns}
    for fact, is_true in (
        ("format", table.media_type == content.media_type),
        ("columns", set(map(str.casefold, table.columns)) == recorded),
        ("row count", table.rows == content.rows),
    ):
        if not is_true:
            message = f"The file has the recorded digest, but not the {fact} that its writer recorded."
            raise RequestRefusedError("record_false", message)
    report.checked["columns"] = (
        f"It has the recorded columns, all permitted: {', '.join(table.columns) or 'none'}."
    )
    report.checked["rows"] = f"It has the recorded {format_count(table.rows, 'row')}."
    _report_obligations(output.obligations, table.columns, report)
    report.not_checked["values"] = _UNCHECKED["values"]
    if table.media_type != "text/csv":
        report.not_checked["metadata"] = _UNCHECKED["metadata"]


def _run_checks(path: Path, permitted: PermittedOutput) -> CheckedFile:
    process = create_file_check_process()
    job = FileCheckJob(str(path), permitted, is_full=False, is_received=True)
    try:
        result = process.run_job(job, _CHECK_TIMEOUT_S, lambda: False)
    except JobProcessError as exc:
        raise RequestRefusedError(CHECK_FAILED, f"The file could not be checked, because {exc}.") from exc
    finally:
        process.shut_down()
    if result.checked is None:
        verdict = "could not be checked" if result.code == CHECK_FAILED else "violates its permit"
        message = f"The file has the recorded digest, but {verdict}. {result.message}"
        # Coalitions copy each other's obligations into their permits, except those that select columns by class.
        may_be_stricter = result.code == "staged_values_not_permitted" and not permitted.columns
        raise RequestRefusedError(result.code, message, hint=_OTHER_COALITION_HINT if may_be_stricter else "")
    return result.checked


def _report_obligations(obligations: list[CodedReason], names: list[str], report: DataReport) -> None:
    """Report each obligation as checked only if the file has everything that is needed to test it."""

    def fold_columns(obligation: CodedReason) -> set[str]:
        return set(map(str.casefold, resolve_obligation_columns(obligation.parameters, names)))

    present = set(map(str.casefold, names))
    replaced = set[str]()
    for obligation in obligations:
        if obligation.code in REPLACEMENTS:
            replaced |= fold_columns(obligation)
    for obligation in obligations:
        columns = fold_columns(obligation)
        testable = present - replaced if obligation.code == WITHOUT_FLAGGED else present
        if obligation.code in REPLACEMENTS:
            if columns.isdisjoint(present):
                continue
            results = report.checked
            code = "masks"
            label = "Its values have the form that the permit requires"
        elif obligation.code in LIST_FILTERS:
            results = report.not_checked
            code = "lists"
            label = "Opt-outs and other filter lists"
        elif columns and columns <= testable and "distinct" not in obligation.parameters:
            results = report.checked
            code = "filters"
            label = "Its rows pass the permit's filters"
        else:
            results = report.not_checked
            code = "other_filters"
            label = "Filters on withheld columns or on people"
        start = f"{results[code].removesuffix('.')};" if code in results else f"{label}:"
        results[code] = f"{start} {obligation.describe()}."
        if obligation.code == PSEUDONYM:
            report.not_checked["pseudonym_key"] = _UNCHECKED["pseudonym_key"]

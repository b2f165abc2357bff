"""Implements `comity node prune --snapshots`, which removes the history of a Delta or Iceberg table.

The command then scans the remaining files for withheld data.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import asdict, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.last_step import fetch_latest_lineage, rebuild_step_request
from comity.node.cli.terminal.options import CommonOptions
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.cli.terminal.progress import show_progress
from comity.node.client import CodedReason, NodeClient, PermittedOutput
from comity.node.client.column_schemas import ColumnCopy
from comity.node.messages.reason_text import restore_column_names
from comity.node.signing.step_options import StepOptions, build_step_request
from comity.protocol.decision_inputs.column_classes import WITHOUT_CLASS, compute_column_key
from comity.protocol.decision_inputs.value_obligations import REPLACEMENTS, WITHOUT_FLAGGED
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import AssetName, escape_column_name, unescape_column_name
from comity.steps.lakes.delta_history import DeltaHistory
from comity.steps.lakes.history import TableHistory, redact_partition_values
from comity.steps.lakes.iceberg_history import IcebergHistory
from comity.steps.lakes.searching import WithheldDataSearch
from comity.steps.storage.interfaces import LAKE_TABLE_MEDIA_TYPE
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import ExplainedIntent
    from comity.node.client.version_responses import LineageVersion

_RECORD_TABLE_HINT: Final = (
    "record the table's current state by running `comity adopt` or appending an empty table with"
    " `comity.step`"
)


def prune_snapshots(at: CommonOptions, name: str, catalog: str, asset: str, *, yes: bool) -> None:
    """Print how much of a table's history can be removed, and delete those snapshots and files after confirmation.

    The remaining files are then scanned for withheld data.
    """

    def open_history() -> TableHistory:
        return IcebergHistory(catalog, name) if catalog else DeltaHistory(name)

    versions = fetch_latest_lineage(at.load_signing_context().create_reader_client(), asset)
    permits = _collect_permitted_outputs(at, asset, versions)
    with _translate_library_errors(name), show_progress("reading the table", as_json=at.as_json):
        history = open_history()
        old, is_recorded = history.find_obsolete_files(), _matches_recorded_version(history, versions)
        outside = history.find_old_external_files()
    keys = _collect_withheld_column_keys(at, asset, versions, history, is_recorded=is_recorded)
    withheld_keys = b"".join(keys).hex()
    permits.append(PermittedOutput(asset, "", "restrict", [], all_columns=True, withheld_keys=withheld_keys))
    value: dict[str, Any] = {
        "table": history.lake.location,
        "recorded": is_recorded,
        "snapshots": history.old_snapshot_count,
        "tags": list(history.tags),
    }
    has_history = bool(old or history.old_snapshot_count or history.tags)
    if not at.as_json:
        tags = "".join(f", the tag {tag}" for tag in history.tags)
        history_summary = (
            f"{format_count(history.old_snapshot_count, 'old snapshot')}{tags} and"
            f" {format_count(len(old), 'file')} can be"
            " deleted"
        )
        Console().print(
            f"In {history.lake.name}, {history_summary if has_history else 'there is nothing to remove'}."
        )
    should_remove = has_history and (yes or at.is_interactive)
    if is_recorded is False:
        should_remove = False
    # Once the snapshots expire, a later run could no longer find files outside the table's directory. Shared files are
    # exempt, because a branch or another table still tracks them.
    value["outside"] = [redact_partition_values(file) for file in outside if file not in history.shared_files]
    if value["outside"]:
        should_remove = False
    if should_remove and not yes:
        require_confirmation("Delete them? Earlier versions of the table will no longer be readable.")
    with _translate_library_errors(name), show_progress("scanning files", as_json=at.as_json) as progress:
        if should_remove:
            old, history = history.prune_snapshots(progress.update), open_history()
        withheld = list(map(unescape_column_name, _list_forbidden_columns(versions[0]) if versions else ()))
        search = WithheldDataSearch(history, permits, withheld, frozenset(() if should_remove else old))
        findings = search.scan_files(progress.update)
        elsewhere = [*outside, *history.describe_unsearched_locations()]
    codes = {obligation.code for permitted in permits for obligation in permitted.obligations}
    value |= {
        "files": list(map(redact_partition_values, old)),
        "removed": should_remove,
        "searched": len(search.searched),
        "findings": [
            asdict(finding) | {"file": redact_partition_values(finding.file)} for finding in findings
        ],
        "not_searched": list(map(redact_partition_values, [*search.list_unsearched_files(), *elsewhere])),
        "not_checked": sorted(codes - {*REPLACEMENTS, WITHOUT_FLAGGED}),
    }
    print_output(
        value, at.as_json, lambda out: _print_prune_result(out, value, asset, has_history=has_history)
    )
    if findings or elsewhere or is_recorded is False:
        raise typer.Exit(NEGATIVE)


def _list_forbidden_columns(version: LineageVersion) -> list[str]:
    """Return the columns that an asset version must not contain.

    The result is not limited to the columns that were withheld from this version. It also has disallowed columns that
    the step didn't return, because the table's older data files may still contain those columns.
    """
    return [*version.get("columns_withheld", ()), *version.get("columns_not_allowed", ())]


def _collect_withheld_column_keys(
    at: CommonOptions,
    asset: str,
    versions: list[LineageVersion],
    history: TableHistory,
    *,
    is_recorded: bool | None,
) -> set[bytes]:
    keys = set(
        map(
            compute_column_key,
            _find_withheld_column_copies(at.load_signing_context().create_reader_client(), asset, versions),
        )
    )
    recorded = versions[0]["columns"] if versions else []
    if is_recorded and recorded:
        # The record omits columns that were withheld because they copy another column, or because of a class in the
        # asset's definition.
        in_table = {compute_column_key(escape_column_name(column)) for column in history.lake.schema.names}
        keys |= in_table.difference(map(compute_column_key, recorded))
    return keys


def _find_withheld_column_copies(client: NodeClient, asset: str, versions: list[LineageVersion]) -> list[str]:
    """Return the columns that an asset's recent permits withhold because they are copies of other columns.

    The columns come from permits rather than from materialization records, because a permitted step may not have
    produced such a record.
    """
    partition = versions[0]["partition"] if versions else ""
    slot = f"{asset}@{partition}" if partition else asset
    since = versions[0]["made_at"] if versions else 0
    # Earlier intents may have been decided under a policy that no longer applies.
    intents = [
        intent for intent in client.get_explanation(slot)["intents"] if intent["intent"]["at"] >= since
    ]
    copies = {(copy["asset"], copy["column"]) for intent in intents for copy in intent["column_copies"]}
    return [
        escape_column_name(column)
        for owner, column in copies
        if asset in (owner, AssetName.from_id(owner).path)
        if any(
            _is_column_withheld(intent, owner, column)
            for intent in client.get_explanation(slot, column)["intents"]
        )
    ]


def _is_column_withheld(intent: ExplainedIntent, asset: str, column: str) -> bool:
    if intent["classes_withheld"]:
        return True
    outputs = intent["decision"]["outputs"] if intent["decision"] else ()
    lists = (output["columns"] for output in outputs if output["asset"] == asset)
    return any(column not in columns for columns in lists if columns)


def _collect_permitted_outputs(
    at: CommonOptions, asset: str, versions: list[LineageVersion]
) -> list[PermittedOutput]:
    """Return what an asset's table is allowed to contain, as a list of `PermittedOutput` objects.

    The list combines two permits: the permit that a step writing the asset would get now, and the permit under which
    the asset's latest version was written.
    """
    request = build_step_request(None, StepOptions((asset,)))
    if versions:
        newest = versions[0]
        request = rebuild_step_request(asset, versions)
        # The table's columns retain the classes and masks that they inherited as copies or from declared sources.
        outputs = [replace(output, keeps_rows=True) for output in request.outputs]
        copies = [
            ColumnCopy(copy["asset"], copy["column"], copy["source"], [])
            for intent in at.load_signing_context()
            .create_reader_client()
            .get_explanation(newest["actuation"])["intents"]
            for copy in intent["column_copies"]
        ]
        request = replace(request, outputs=outputs, column_copies=copies)
    response = at.load_signing_context().create_bridge_client().explain(request)
    permits = [
        *response.outputs,
        *(permitted for unblocked_outputs in response.lifted for permitted in unblocked_outputs),
    ]
    if versions:
        version = versions[0]
        # If the current policy permits no output, only the recorded columns are known to be permitted.
        columns = [] if permits else [unescape_column_name(name) for name in version["columns"]]
        withheld = _list_forbidden_columns(version) if permits else []
        keys = "".join(compute_column_key(name).hex() for name in withheld)
        obligations = [
            CodedReason(obligation["code"], restore_column_names(obligation["parameters"]))
            for obligation in version.get("obligations", [])
            if obligation["code"] != WITHOUT_CLASS
        ]
        permits.append(
            PermittedOutput(version["asset"], "", "restrict", columns, not keys, obligations, keys)
        )
    if not permits:
        raise ConfigError(
            f"--asset: {asset} has no records and is not permitted by any policy. Specify the asset that is"
            " stored in the table."
        )
    return permits


def _matches_recorded_version(history: TableHistory, versions: list[LineageVersion]) -> bool | None:
    """Check whether a Delta or Iceberg table's content matches the asset's latest recorded version.

    Return `None` if the check is impossible, because no materialization record has a digest of the whole table's files.
    """
    if not versions or versions[0]["partition"]:
        return None
    if not versions[0]["media_type"].startswith(LAKE_TABLE_MEDIA_TYPE):
        return None
    return history.lake.measure_content().digest == versions[0]["digest"]


@contextmanager
def _translate_library_errors(name: str) -> Generator[None]:
    try:
        yield
    except UnwritableError as exc:
        raise ConfigError(str(exc)) from None
    except ComityError:
        raise
    except Exception as exc:  # noqa: BLE001  # library errors vary, and their text may contain data values
        raise ConfigError(
            f"Could not read or modify {name}, or another table that may share its files"
            f" ({type(exc).__name__}). Check your permissions and the tables' transaction logs, and then try"
            " again."
        ) from None


def _print_prune_result(out: Console, value: dict[str, Any], asset: str, *, has_history: bool) -> None:
    if value["removed"]:
        out.print(f"Deleted {format_count(len(value['files']), 'file')}.")
    elif value["recorded"] is False:
        out.print(
            f"Nothing was deleted, because the table does not match the recorded version of {asset}. First,"
            f" {_RECORD_TABLE_HINT}."
        )
    elif value["outside"]:
        out.print(
            f"Nothing was deleted, because old snapshots reference {format_count(len(value['outside']), 'file')}"
            " outside the table's directory. Delete any of those files that no other table needs, and then"
            " prune again. Alternatively, prune the table with its own engine."
        )
    elif has_history:
        out.print("Nothing was deleted. To delete the old snapshots and files, add --yes.")
    out.print(f"Scanned {format_count(value['searched'], 'remaining file')} containing rows or statistics.")
    if not value["findings"]:
        incomplete_message = "No withheld data was found in those files, but the scan was incomplete."
        out.print(
            incomplete_message if value["not_searched"] else "No withheld data was found in those files."
        )
    for is_current, remedy in dict.fromkeys(map(itemgetter("current", "remedy"), value["findings"])):
        matching_findings = (finding for finding in value["findings"] if finding["remedy"] == remedy)
        rows = (
            (finding["file"], ", ".join(finding["columns"]) or "may contain deleted rows")
            for finding in matching_findings
        )
        print_table(out, ("CURRENT FILE" if is_current else "FILE", "WITHHELD DATA"), rows, "")
        if is_current:
            out.print(f"To rewrite these files: {remedy}", f"Then {_RECORD_TABLE_HINT}, and prune again.")
        else:
            out.print(remedy)
    for file in value["not_searched"]:
        out.print(f"Not scanned: {file}")
    if value["not_checked"]:
        out.print(
            f"The current rows were not checked against {', '.join(value['not_checked'])}. That check"
            " happens only when a step runs."
        )

"""Describes the source, destination, and delivery of a run of `comity export`, for approvers and for `comity why`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from comity.node.client.responses import RequestFact
from comity.node.derived_state.pending_exports import compute_row_limit
from comity.node.views import fact_formatting as words
from comity.protocol.serialization.toml_values import format_utc_timestamp

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import ExportRun


def build_export_facts(export: ExportRun, *, is_for_approver: bool = False) -> list[RequestFact]:
    """Return the labeled facts about an export. Its source and destination are marked as someone else's text."""
    facts = {
        "Source": [f"{words.mark_name(export['source'])}: {_describe_source_record(export)}"],
        "Rows in the source": _describe_rows(export),
        "Destination": [words.mark_name(export["destination"])],
        "Delivery": [_describe_delivery(export)] if export["version"] else [],
        "An approval covers": [_describe_approval(export)] if is_for_approver else [],
    }
    return words.to_api_facts(facts)


def _describe_source_record(export: ExportRun) -> str:
    if export["source_assets"]:
        return f"recorded as {words.format_assets(export['source_assets'])}"
    if export["is_record_ignored"]:
        return "a similar location or a view's source has a record, which the user chose to ignore with --unrecorded"
    return "no record was found at this location"


def _describe_rows(export: ExportRun) -> list[str]:
    rows = export["source_rows"]
    if rows is None:
        return []
    origin = "its record" if export["source_assets"] else "the export job, when it requested this export"
    return [f"{rows:,}, according to {origin}"]


def _describe_delivery(export: ExportRun) -> str:
    delivery = export["delivery"]
    if export["has_failed"] and export["is_send_refused"]:
        return "not delivered. This version failed the node's last check before sending."
    if export["has_failed"]:
        return "not delivered. The export job reported that it didn't send this version."
    if delivery is None:
        return (
            "delivery not confirmed. The export job hasn't reported an upload, so the destination may or may not have"
            " this version. If the job has stopped, run `comity export` again."
        )
    report = (
        f"the export job reported the upload at {format_utc_timestamp(delivery['at'])}:"
        f" {delivery['size']:,} bytes, SHA-256 {delivery['sha256']}"
    )
    if delivery["name_in_zip"]:
        report += f", a ZIP file that contains {words.mark_name(delivery['name_in_zip'])}"
    if delivery["key_fingerprint"]:
        report += f", encrypted to the OpenPGP key {delivery['key_fingerprint']}"
    if older := export["overtaken_by"]:
        return f"{report}. A late upload of the older version {older[:12]} may have replaced that file."
    return report


def _describe_approval(export: ExportRun) -> str:
    scope = "One export, from this source to this destination, as the export job names them."
    if export["source_assets"]:
        return scope
    if (rows := export["source_rows"]) is not None:
        return f"{scope} It covers at most {compute_row_limit(rows):,} rows, whose values can change before it runs."
    return f"{scope} It doesn't pin the source's rows, which can change before the export runs."

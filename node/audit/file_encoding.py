"""Encodes an audit report's `decisions.csv`, `decisions.jsonl`, and `policies/`, for both writing and verifying."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from comity.node.audit.csv_escaping import UTF8_BOM, format_csv_line
from comity.node.audit.legacy.formats import LAST_COLUMNS
from comity.node.audit.row_recipients import find_basis
from comity.node.audit.rows import DELIVERY_FORMAT, STATUSES, ReportRow, describe_row
from comity.node.audit.signed_folder import build_folder_error, decode_report_json
from comity.node.audit.statement import JSONL_FILE, ReportStatement
from comity.node.client.json_values import to_json_value
from comity.node.store.history import StoredRecord
from comity.protocol.bodies.governance import Epoch
from comity.protocol.limits import BUNDLE_BYTES_MAX

POLICY_RECORD_KINDS: Final = ("taxonomy", "policy", "owner_policy")


def finalize_row(audit: ReportStatement, row: ReportRow, bundle: str, rows_withheld: int) -> ReportRow:
    """Fill in an audit report row's bundle name, withheld row count, and description, and return the row.

    The bundle name and the count are passed in, because they can't be derived from signed records.
    """
    if audit.v >= DELIVERY_FORMAT:
        row.basis = find_basis(row, audit.member)
    row.bundle, row.rows_withheld, row.text = bundle, rows_withheld, describe_row(row, audit.v)
    if rows_withheld or not bundle:
        counted = audit.wording("own.counted") if rows_withheld else ""
        unproved = "" if bundle else audit.wording("own.unproved")
        row.own_word = " ".join(filter(None, (row.own_word, counted, unproved)))
    return row


def _get_column_names(audit: ReportStatement) -> tuple[str, ...]:
    last = LAST_COLUMNS.get(audit.v)
    return ReportRow.__struct_fields__[: ReportRow.__struct_fields__.index(last) + 1 if last else None]


def encode_csv_header(audit: ReportStatement) -> bytes:
    return (UTF8_BOM + format_csv_line(_get_column_names(audit))).encode()


def encode_csv_row(audit: ReportStatement, row: ReportRow) -> bytes:
    return format_csv_line(msgspec.structs.astuple(row)[: len(_get_column_names(audit))]).encode()


def encode_jsonl_row(audit: ReportStatement, row: ReportRow) -> bytes:
    fields = _get_column_names(audit)
    return msgspec.json.encode(dict(zip(fields, msgspec.structs.astuple(row), strict=False))) + b"\n"


def get_row_key(row: ReportRow) -> tuple[str, str, str]:
    """Return a key that distinguishes an audit report row from the other rows about the same event.

    The event is an intent, or the copying of a version to a partner. The key is not always unique: two rows can share a
    key if partitions of one asset declare different columns.
    """
    return row.asset, row.decision, row.answer


def iter_policy_files(records: Iterable[StoredRecord]) -> Iterator[tuple[str, bytes]]:
    """Yield the path and contents of the audit report files for each taxonomy and policy in `records`."""
    for record in records:
        if record.header.kind in POLICY_RECORD_KINDS:
            name = _format_policy_path(record.header.kind, record.header.body.digest)
            value = to_json_value(record.body)
            if rules := value.pop("rules", ""):
                yield f"{name}.cedar", rules.encode()
            if record.header.kind == "policy":
                # Omit these keys when empty. Reports from earlier releases lack them, and are compared with this
                # output.
                columns = [column for terms in value["tables"] for column in terms["columns"]]
                newer = {
                    "column_classes": value["assets"],
                    "declared_recipient": value["assets"],
                    "subject": value["assets"],
                    "each_version": value["releases"],
                    "approvers": value["releases"],
                    "cutoffs": columns,
                }
                for key, entries in newer.items():
                    for entry in entries:
                        if not entry[key]:
                            del entry[key]
            optional = ("closed", "column_classes", "recognises", "sealed", "tables")
            value = {key: part for key, part in value.items() if part or key not in optional}
            value |= {"published_by": record.header.member} if record.header.kind == "owner_policy" else {}
            yield f"{name}.json", msgspec.json.format(msgspec.json.encode(value, order="sorted")) + b"\n"


def _format_policy_path(kind: str, digest: bytes) -> str:
    return f"policies/{kind}-{digest.hex()[:16]}"


def list_policy_paths_by_epoch(epochs: Iterable[Epoch], used: Collection[int | None]) -> dict[str, list[str]]:
    """Return the paths of the policy files in an audit report, keyed by epoch number.

    Only the epochs whose numbers are in `used` are included. The result becomes the `epochs` field of the report's
    signed manifest.
    """
    return {
        str(number): [_format_policy_path(*body) for body in epoch.list_taxonomy_and_policies()]
        for number, epoch in enumerate(epochs)
        if number in used
    }


def read_report_rows(folder: Path, audit: ReportStatement) -> Iterator[ReportRow]:
    outcomes = audit.wording.sections["outcome"]
    with (folder / JSONL_FILE).open("rb") as file:
        for number, line in enumerate(iter(lambda: file.readline(BUNDLE_BYTES_MAX), b""), 1):
            row = decode_report_json(line, ReportRow, f"line {number} of {JSONL_FILE}")
            if row.outcome not in outcomes:
                raise build_folder_error(
                    f"line {number} of {JSONL_FILE} has the unrecognized outcome {row.outcome!r:.80}"
                )
            if row.status and row.status not in STATUSES:
                raise build_folder_error(
                    f"line {number} of {JSONL_FILE} has the unrecognized status {row.status!r:.80}"
                )
            yield row

"""Counts materializations, rows, and bytes for `comity usage`.

An organization that is billed from a partner's usage report can also compare the report with its own records, and
dispute the lines that they contradict.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from comity.node.audit.csv_escaping import UTF8_BOM, format_csv_line
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_sources import CACHED_RECORDS_MAX, parse_record_id
from comity.node.audit.signed_folder import (
    ROOTS_FILE,
    FolderStatement,
    build_folder_error,
    decode_report_json,
)
from comity.node.messages.pooled import PADDED_CONTENT_DESCRIPTIONS
from comity.node.store.history import HistoryReader, StoredRecord
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.name_escaping import unescape_asset_names

USAGE_JSONL_FILE: Final = "usage.jsonl"
USAGE_CSV_FILE: Final = "usage.csv"


class UsageStatement(FolderStatement, kw_only=True):
    """The signed statement of a usage report, which covers versions written from `since` up to (excluding) `before`."""

    since: int
    before: int


class UsageLine(msgspec.Struct, kw_only=True):
    """One line of a usage report: the totals for the versions of one asset that were written under one credential.

    Attributes:
        rows, size: `None` for query results and pooled statistics, whose records include neither value.
        records: for each version, the IDs of its materialization record and its intent.
    """

    member: str
    credential: str
    holder: str
    asset: str
    materializations: int = 0
    rows: int | None = 0
    size: int | None = 0
    records: list[tuple[str, str]] = []

    def get_key(self) -> tuple[str, str, str]:
        return self.member, self.credential, self.asset

    def add_version(self, version: StoredRecord) -> None:
        self.materializations += 1
        if version.body.content.media_type in PADDED_CONTENT_DESCRIPTIONS and is_pooled_query_pattern(
            version.body.asset
        ):
            self.rows = self.size = None
        else:
            self.rows = (self.rows or 0) + version.body.metering.rows
            self.size = (self.size or 0) + version.body.metering.bytes
        self.records.append((version.id.hex(), version.body.intent.hex()))

    def to_summary_dict(self) -> dict[str, str | int | None]:
        return {name: getattr(self, name) for name in self.__struct_fields__[:-1]}


class Dispute(msgspec.Struct):
    """A line of a partner's usage report that is contradicted by the records of the organization being billed.

    `records` maps the ID of each disputed materialization record to the reason for disputing it.
    """

    member: str
    credential: str
    asset: str
    records: dict[str, str]


def compute_usage_lines(
    store: HistoryReader, history: GovernanceHistory, since: int, before: int
) -> list[UsageLine]:
    """Total the store's committed versions from a period, grouped by member, credential, and asset."""
    lines: dict[tuple[str, str, str], UsageLine] = {}
    for version in store.iter_records_in_period("actuation", since, before):
        if version.header.outcome == "promoted":
            credential = version.body.metering.authority
            key = (version.header.member, credential.hex(), unescape_asset_names(version.body.asset))
            if key not in lines:
                lines[key] = UsageLine(
                    member=key[0],
                    credential=key[1],
                    holder=history.describe_credential_holder(credential)[0],
                    asset=key[2],
                )
            lines[key].add_version(version)
    return [lines[key] for key in sorted(lines)]


def _encode_usage_csv(lines: list[UsageLine]) -> bytes:
    rows = (UsageLine.__struct_fields__[:-1], *(line.to_summary_dict().values() for line in lines))
    return (UTF8_BOM + "".join(map(format_csv_line, rows))).encode()


def write_usage_lines(folder: Path, lines: list[UsageLine]) -> None:
    (folder / USAGE_CSV_FILE).write_bytes(_encode_usage_csv(lines))
    (folder / USAGE_JSONL_FILE).write_bytes(msgspec.json.Encoder().encode_lines(lines))


def read_usage_lines(folder: Path, statement: FolderStatement) -> list[UsageLine]:
    """Read the lines of a usage report from a folder whose statement has already been verified.

    Raises:
        DecodeError, VerificationError: if the files are inconsistent.
    """
    if not {USAGE_JSONL_FILE, USAGE_CSV_FILE} <= statement.files.keys():
        raise build_folder_error(
            f"the list of files in a usage statement must include both {USAGE_JSONL_FILE} and {USAGE_CSV_FILE}"
        )
    if others := statement.files.keys() - {USAGE_JSONL_FILE, USAGE_CSV_FILE, ROOTS_FILE}:
        raise build_folder_error(f"the usage statement lists an unexpected file: {min(others)}")
    with (folder / USAGE_JSONL_FILE).open("rb") as file:
        lines = [
            decode_report_json(data, UsageLine, f"line {number} of {USAGE_JSONL_FILE}")
            for number, data in enumerate(file, 1)
        ]
    listed_versions = [version for line in lines for version, _ in line.records]
    if len(set(listed_versions)) < len(listed_versions) or any(
        line.materializations != len(line.records) for line in lines
    ):
        raise build_folder_error(
            f"{USAGE_JSONL_FILE} lists a version twice, or its counts do not match the versions it lists"
        )
    if len({line.get_key() for line in lines}) < len(lines) or (
        folder / USAGE_CSV_FILE
    ).read_bytes() != _encode_usage_csv(lines):
        raise build_folder_error(
            f"{USAGE_CSV_FILE} does not match {USAGE_JSONL_FILE}, or a line appears twice"
        )
    return lines


def find_usage_disputes(
    store: HistoryReader, history: GovernanceHistory, usage: UsageStatement, lines: list[UsageLine]
) -> tuple[list[Dispute], int]:
    """Compare a partner's usage report with the records of the organization that is being billed.

    Returns:
        A pair. The first item lists the report lines that contradict the billed organization's records. The second is
            the number of unconfirmed versions, for which the billed organization has the intent but not the
            materialization record.
    """
    own = {line.get_key(): line for line in compute_usage_lines(store, history, usage.since, usage.before)}
    reported = {line.get_key(): line for line in lines}
    disputed = list[Dispute]()
    requested = 0
    for key in sorted(own.keys() | reported.keys()):
        local_line = own.get(key)
        line = reported.get(key)
        local_versions = dict(local_line.records) if local_line is not None else {}
        listed_versions = dict(line.records) if line is not None else {}
        reasons = dict(_iter_disputed_versions(store, history.member, key, listed_versions, local_versions))
        requested += len(listed_versions.keys() - local_versions.keys()) - len(reasons)
        if key[0] == usage.member:
            # Check for omissions only in the signer's own lines, because it has only some of other members' versions.
            reasons |= dict.fromkeys(
                local_versions.keys() - listed_versions.keys(), "the statement omits this version"
            )
        if (
            local_line
            and line
            and local_versions.keys() == listed_versions.keys()
            and (local_line.rows, local_line.size) != (line.rows, line.size)
        ):
            reasons = dict.fromkeys(
                listed_versions,
                f"the records for this line total {local_line.rows} rows and {local_line.size} bytes",
            )
        if reasons:
            disputed.append(Dispute(*key, dict(sorted(reasons.items()))))
    return disputed, requested


def _iter_disputed_versions(
    store: HistoryReader,
    payer: str,
    key: tuple[str, str, str],
    listed_versions: dict[str, str],
    local_versions: dict[str, str],
) -> Iterator[tuple[str, str]]:
    """Yield the ID of each disputed version in a usage report line, with the reason for disputing it.

    The payer (the organization being billed) computes the same line from its own store, and disputes any version that
    only the report lists. Such a version is still accepted if all of the following are true:

    - Another member wrote the version.
    - The payer has no materialization record for the version.
    - The payer has an intent that requested the version, and that intent was not refused.
    """
    versions_per_intent = Counter(local_versions.values())
    for version_id, intent in (pair for pair in listed_versions.items() if pair[0] not in local_versions):
        if len(store.cache) > CACHED_RECORDS_MAX:
            store.cache.clear()
        versions_per_intent[intent] += 1
        version = store.find(parse_record_id(version_id))
        intent_record = store.find(parse_record_id(intent))
        if version is not None:
            is_version = (
                isinstance(version.body, MaterializationRecord) and version.header.outcome == "promoted"
            )
            misplaced = "this version belongs to a different line or period"
            yield version_id, misplaced if is_version else "this record is not an asset version"
        elif key[0] == payer:
            yield version_id, "your organization has no record of writing this version"
        elif intent_record is None or not isinstance(intent_record.body, Intent):
            yield version_id, "this node has neither the version nor its intent"
        elif versions_per_intent[intent] > _count_requested_versions(intent_record, key):
            yield version_id, "this version was not requested by its intent"
        elif any(record.header.kind == "refusal" for record in store.find_by_subject(intent_record.id)):
            yield version_id, "the intent for this version was refused"


def _count_requested_versions(intent: StoredRecord, key: tuple[str, str, str]) -> int:
    """Return how many versions of one asset an intent asks to write, for checking a line of a usage report.

    `key` identifies the line as `(member, credential, asset)`. The result is 0 if the intent has a different member or
    credential.
    """
    if (intent.header.member, intent.body.credential.hex()) != key[:2]:
        return 0
    return sum(
        len(group.items) for group in intent.body.classes if unescape_asset_names(group.asset) == key[2]
    )

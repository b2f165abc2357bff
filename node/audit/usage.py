"""`comity usage`: counts materializations, rows and bytes, and disputes lines that the payer's records contradict."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from comity.node.audit.csv_escaping import MARK, format_csv_line
from comity.node.audit.past_governance import GovernanceHistory
from comity.node.audit.row_sources import READ_MAX, parse_record_id
from comity.node.audit.signed_folder import ROOTS, FolderStatement, build_folder_error, decode_report_json
from comity.node.messages.pooled import PADDED
from comity.node.store.history import HistoryReader, StoredRecord
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.name_escaping import unescape_asset_names

LINES: Final = "usage.jsonl"
CSV: Final = "usage.csv"


class UsageStatement(FolderStatement, kw_only=True):
    """The statement about the versions that were made from `since` to before `before`."""

    since: int
    before: int


class UsageLine(msgspec.Struct, kw_only=True):
    """The versions of one asset that were made under one credential.

    Attributes:
        rows, size: None for answers and pooled figures, whose records state neither.
        records: for each version, the ids of its actuation and of its intent.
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

    def add_version(self, made: StoredRecord) -> None:
        self.materializations += 1
        if made.body.content.media_type in PADDED and is_pooled_query_pattern(made.body.asset):
            self.rows = self.size = None
        else:
            self.rows = (self.rows or 0) + made.body.metering.rows
            self.size = (self.size or 0) + made.body.metering.bytes
        self.records.append((made.id.hex(), made.body.intent.hex()))

    def to_summary_dict(self) -> dict[str, str | int | None]:
        return {name: getattr(self, name) for name in self.__struct_fields__[:-1]}


class Dispute(msgspec.Struct):
    """A line that the payer's records contradict. `records` has the reason for each actuation, by its id."""

    member: str
    credential: str
    asset: str
    records: dict[str, str]


def compute_usage_lines(
    store: HistoryReader, past: GovernanceHistory, since: int, before: int
) -> list[UsageLine]:
    """The versions of a period that a store holds, by member, credential and asset."""
    lines: dict[tuple[str, str, str], UsageLine] = {}
    for version in store.iter_records_in_period("actuation", since, before):
        if version.header.outcome == "promoted":
            credential = version.body.metering.authority
            key = (version.header.member, credential.hex(), unescape_asset_names(version.body.asset))
            if key not in lines:
                lines[key] = UsageLine(
                    member=key[0],
                    credential=key[1],
                    holder=past.describe_credential_holder(credential)[0],
                    asset=key[2],
                )
            lines[key].add_version(version)
    return [lines[key] for key in sorted(lines)]


def _encode_usage_csv(lines: list[UsageLine]) -> bytes:
    rows = (UsageLine.__struct_fields__[:-1], *(line.to_summary_dict().values() for line in lines))
    return (MARK + "".join(map(format_csv_line, rows))).encode()


def write_usage_lines(folder: Path, lines: list[UsageLine]) -> None:
    (folder / CSV).write_bytes(_encode_usage_csv(lines))
    (folder / LINES).write_bytes(msgspec.json.Encoder().encode_lines(lines))


def read_usage_lines(folder: Path, statement: FolderStatement) -> list[UsageLine]:
    """The lines of a folder whose statement was verified.

    Raises:
        DecodeError, VerificationError: the files contradict themselves.
    """
    if not {LINES, CSV} <= statement.files.keys():
        raise build_folder_error(
            f"the list of files in a usage statement must include both {LINES} and {CSV}"
        )
    if others := statement.files.keys() - {LINES, CSV, ROOTS}:
        raise build_folder_error(f"the usage statement lists an unexpected file: {min(others)}")
    with (folder / LINES).open("rb") as file:
        lines = [
            decode_report_json(data, UsageLine, f"line {number} of {LINES}")
            for number, data in enumerate(file, 1)
        ]
    named = [version for line in lines for version, _ in line.records]
    if len(set(named)) < len(named) or any(line.materializations != len(line.records) for line in lines):
        raise build_folder_error(
            f"{LINES} lists a version twice, or its counts do not match the versions it lists"
        )
    if len({line.get_key() for line in lines}) < len(lines) or (
        folder / CSV
    ).read_bytes() != _encode_usage_csv(lines):
        raise build_folder_error(f"{CSV} does not match {LINES}, or a line appears twice")
    return lines


def find_usage_disputes(
    store: HistoryReader, past: GovernanceHistory, usage: UsageStatement, lines: list[UsageLine]
) -> tuple[list[Dispute], int]:
    """The lines that a store contradicts, and the number of versions of which it holds only the request."""
    own = {line.get_key(): line for line in compute_usage_lines(store, past, usage.since, usage.before)}
    stated, disputed, requested = {line.get_key(): line for line in lines}, list[Dispute](), 0
    for key in sorted(own.keys() | stated.keys()):
        here, line = own.get(key), stated.get(key)
        held = dict(here.records) if here is not None else {}
        named = dict(line.records) if line is not None else {}
        reasons = dict(_iter_disputed_versions(store, past.member, key, named, held))
        requested += len(named.keys() - held.keys()) - len(reasons)
        if key[0] == usage.member:
            # The signer holds only some versions of other members.
            reasons |= dict.fromkeys(held.keys() - named.keys(), "the statement omits this version")
        if here and line and held.keys() == named.keys() and (here.rows, here.size) != (line.rows, line.size):
            reasons = dict.fromkeys(
                named, f"the records for this line total {here.rows} rows and {here.size} bytes"
            )
        if reasons:
            disputed.append(Dispute(*key, dict(sorted(reasons.items()))))
    return disputed, requested


def _iter_disputed_versions(
    store: HistoryReader, payer: str, key: tuple[str, str, str], named: dict[str, str], held: dict[str, str]
) -> Iterator[tuple[str, str]]:
    """Dispute named versions that the payer's line lacks, except others' unheld ones under an unrefused intent."""
    counted = Counter(held.values())
    for version_id, intent in (pair for pair in named.items() if pair[0] not in held):
        if len(store.read) > READ_MAX:
            store.read.clear()
        counted[intent] += 1
        version, asked = store.find(parse_record_id(version_id)), store.find(parse_record_id(intent))
        if version is not None:
            is_version = (
                isinstance(version.body, MaterializationRecord) and version.header.outcome == "promoted"
            )
            misplaced = "this version belongs to a different line or period"
            yield version_id, misplaced if is_version else "this record is not an asset version"
        elif key[0] == payer:
            yield version_id, "your organization has no record of writing this version"
        elif asked is None or not isinstance(asked.body, Intent):
            yield version_id, "this node has neither the version nor its intent"
        elif counted[intent] > _count_requested_versions(asked, key):
            yield version_id, "this version was not requested by its intent"
        elif any(record.header.kind == "refusal" for record in store.find_by_subject(asked.id)):
            yield version_id, "the intent for this version was refused"


def _count_requested_versions(intent: StoredRecord, key: tuple[str, str, str]) -> int:
    """The number of versions that an intent asks for in a line."""
    if (intent.header.member, intent.body.credential.hex()) != key[:2]:
        return 0
    return sum(
        len(group.items) for group in intent.body.classes if unescape_asset_names(group.asset) == key[2]
    )

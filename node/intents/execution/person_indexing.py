"""Tells a step to index an output by person, and checks and saves the hashes that it uploads for a recorded version.

The hashes arrive after the record, so a failed upload never keeps an export from being sent. It only leaves the version
without an index, which every lookup reports.
"""

from __future__ import annotations

from dataclasses import dataclass
from operator import lt
from typing import Final

from comity.libraries.data_subjects.person_hashes import PERSON_HASH_BYTES, Hashes, decode_hashes
from comity.libraries.data_subjects.subject_index import SUBJECTS_MAX
from comity.node.client.person_index_schemas import COLUMN_FORMATS_MAX, PersonIndexRequest, PersonTerms
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.shares import list_sharing_coalitions
from comity.node.derived_state.versions import Version, list_records_across_coalitions
from comity.node.intents.drafting.filter_lists import find_filter_list_version
from comity.node.node_dir import data_keys, person_index
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_index import IndexedColumn, VersionToIndex
from comity.node.node_dir.person_search import find_index_key
from comity.node.node_dir.subject_indexes import read_index_header
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION

HASHES_MAX: Final = 8 * SUBJECTS_MAX
"""The maximum number of hashes in all columns of a version, which the node has in memory while it saves them."""


@dataclass(frozen=True, slots=True)
class PlannedIndex:
    """A version, and its columns in the order of the upload."""

    version: VersionToIndex
    columns: list[IndexedColumn]


def build_person_terms(
    core: CoalitionCore, home: NodeDirectory, intent: bytes, asset: str
) -> PersonTerms | None:
    """Return how a step indexes an output, or `None` unless the output is exported or shared in production."""
    record = core.coalitions.find_core_with_record(intent, core).record_set.get(intent, Intent)
    if record is None or record.header.realm != PRODUCTION:
        return None
    if not is_export(core, asset) and not list_sharing_coalitions(core, asset):
        return None
    if not (subject := _find_subject(core, asset)):
        return PersonTerms()
    try:
        data_keys.ensure_data_secret(home)
        return PersonTerms(subject, data_keys.derive_data_key(home, _get_column_salt(subject)))
    except ConfigError:
        # A damaged secret must not stop an export that doesn't otherwise need it.
        return None


def _find_subject(core: CoalitionCore, asset: str) -> str:
    """Return the `subject` in an asset's entry. The organization's own policy comes before those that it shares."""
    for coalition in sorted(core.coalitions.list_active_cores(), key=lambda each: not each.is_sole_member):
        for bundle in coalition.policies:
            if (rule := bundle.find_asset_rule(asset)) is not None and rule.subject:
                return rule.subject
    return ""


def _get_column_salt(column: str) -> str:
    return f"people {column.casefold()}"


def find_own_version(core: CoalitionCore, actuation: str) -> tuple[CoalitionCore, Version]:
    """Return one of this organization's production versions, or refuse the request with `form_invalid`."""
    record = parse_hex_id(actuation, "actuation")
    core = core.coalitions.find_core_with_record(record, core)
    version = core.record_set.get(record, MaterializationRecord)
    if version is None or version.member != core.identity.member or version.header.realm != PRODUCTION:
        raise _build_upload_error("your organization has no production version with this ID")
    return core, version


def plan_index(core: CoalitionCore, home: NodeDirectory, request: PersonIndexRequest) -> PlannedIndex:
    """Determine the kind and the key of each uploaded column from the version's records.

    Raises:
        `RequestRefusedError`: `form_invalid` if the columns don't fit the version.
    """
    core, version = find_own_version(core, request.actuation)
    content = version.body.content
    has_other_rows = content.rows != request.rows or content.media_type.endswith(OLDER_ROWS_SUFFIX)
    columns: dict[tuple[str, str], IndexedColumn] = {}
    for uploaded in request.columns:
        name = uploaded.column.casefold()
        kind = name
        salt = _get_column_salt(name)
        if uploaded.filter_list:
            listed = find_filter_list_version(core, version.body.intent, uploaded.filter_list)
            header = read_index_header(home, listed[1].body.subjects or b"") if listed else None
            if listed is None or header is None:
                raise _build_upload_error("the step didn't read one of the lists")
            kind = listed[1].body.asset
            salt = header.salt
        if find_index_key(home, salt, uploaded.check) is None:
            raise _build_upload_error("the IDs were hashed with another key")
        if (name, kind) in columns or not 0 <= uploaded.people <= SUBJECTS_MAX:
            raise _build_upload_error("a column is repeated, or has an invalid number of people")
        if uploaded.spellings < 0 or len(uploaded.formats) > COLUMN_FORMATS_MAX:
            raise _build_upload_error("a column has an invalid number of spellings or formats")
        problem = uploaded.problem or ("other_rows" if has_other_rows else None)
        columns[name, kind] = IndexedColumn(
            name,
            kind,
            salt,
            uploaded.check,
            uploaded.people,
            problem,
            spelling=uploaded.spelling,
            formats="\n".join(uploaded.formats),
        )
    records = [record.id for _, record in list_records_across_coalitions(core, version)]
    indexed = VersionToIndex(records, version.body.asset, version.body.partition, version.header.at)
    return PlannedIndex(indexed, list(columns.values()))


def save_index_part(home: NodeDirectory, plan: PlannedIndex, request: PersonIndexRequest) -> bool:
    """Save a part of an upload, and return whether the index is complete. Call this outside the worker thread.

    Sending a part again is safe.

    Raises:
        `RequestRefusedError`: `form_invalid` if a part is missing, or the hashes aren't sorted.
        `StoreError`: if the index can't be written.
    """
    size = sum(column.people + column.spellings for column in request.columns) * PERSON_HASH_BYTES
    end = request.offset + len(request.data)
    if not 0 <= request.offset <= end <= size <= HASHES_MAX * PERSON_HASH_BYTES:
        raise _build_upload_error(f"a part must lie within the hashes, of which there can be {HASHES_MAX:,}")
    record = plan.version.records[0]
    if end < size:
        person_index.save_upload_part(home, record, request.offset, request.data, plan.version.at)
        return False
    earlier = person_index.read_upload_parts(home, record, request.offset)
    if earlier is None:
        raise _build_upload_error("an earlier part is missing")

    remaining = decode_hashes(earlier + request.data)
    columns: list[tuple[IndexedColumn, Hashes]] = []
    spellings: dict[IndexedColumn, Hashes] = {}
    for column, uploaded in zip(plan.columns, request.columns, strict=True):
        columns.append((column, _pop_sorted_hashes(remaining, uploaded.people)))
        spellings[column] = _pop_sorted_hashes(remaining, uploaded.spellings)
    person_index.save_version(home, plan.version, columns, spellings)
    return True


def _pop_sorted_hashes(remaining: Hashes, count: int) -> Hashes:
    hashes = remaining[:count]
    del remaining[:count]
    if not all(map(lt, hashes, hashes[1:])):
        raise _build_upload_error("the hashes must be distinct, and in ascending order")
    return hashes


def _build_upload_error(reason: str) -> RequestRefusedError:
    return RequestRefusedError("form_invalid", f"Invalid upload to the person index: {reason}.", 422)

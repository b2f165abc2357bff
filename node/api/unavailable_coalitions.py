"""Handles API requests while one of the node's coalitions is unavailable.

A request is refused if the unavailable coalition would have to record it. However, the assets of that coalition's
partners still appear in listings.

This module doesn't block new steps. That is done by `require_coalitions_available` in `comity.node.core.coalitions`.

Call this module's functions on the node's worker thread.
"""

from __future__ import annotations

from contextlib import suppress

import msgspec

from comity.node.api.scope_targets import VersionAccess
from comity.node.client import PartnerAsset
from comity.node.client.governance_schemas import ReleaseRequest
from comity.node.client.problems import parse_hex_id
from comity.node.client.step_schemas import (
    CheckRequest,
    DiscardRequest,
    MaterializationRequest,
    PublicationRequest,
    ReadRequest,
    StartRequest,
)
from comity.node.coalition.asset_coverage import COVERAGE_BYTES_MAX
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import get_crossing_slots, load_intent_state
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.published_assets import list_all_partner_assets
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.encoding import CanonicalStruct


def require_coalitions_available(core: CoalitionCore, target: object) -> None:
    """Refuse a request with the code `governance_missing` if it depends on a coalition that is unavailable.

    A request depends on the coalitions that govern its assets. If the request refers to a record, it also depends on
    any coalition that may have that record. Two kinds of request are allowed anyway:

    - A request to read an asset in audit mode, made without an intent.
    - A request to check whether a partner may receive a version, if this node has the version's record.

    `target` is a request body or an intent ID. Call this only while at least one coalition is unavailable.
    """
    match target:
        case bytes():
            _require_intent_coalitions_available(core, target)
        case ReadRequest(intent=""):
            asset = resolve_asset_id(core, target.asset)
            if not core.read_audit_mode().covers(asset):
                core.coalitions.require_coalitions_available([asset])
        case StartRequest() | MaterializationRequest() | DiscardRequest() | ReadRequest():
            _require_intent_coalitions_available(core, parse_hex_id(target.intent, "intent"))
        case VersionAccess():
            _require_record_available(core, target.record)
        case ReleaseRequest():
            _require_record_available(core, target.actuation)
        case CheckRequest() | PublicationRequest():
            body = _require_record_available(core, target.actuation)
            if isinstance(body, MaterializationRecord):
                core.coalitions.require_coalitions_available([body.asset])
        case _:
            pass


def _require_record_available(core: CoalitionCore, record_id: str) -> CanonicalStruct:
    """Return a record's body, or refuse the request because an unavailable coalition may have the record."""
    version = parse_hex_id(record_id, "actuation")
    record = core.coalitions.find_core_with_record(version, core).record_set.get(version)
    if record is None:
        raise core.coalitions.unavailable[0].build_unavailable_error()
    return record.body


def list_partner_assets_with_cache(core: CoalitionCore, home: NodeDirectory) -> list[PartnerAsset]:
    """Return the partners' assets, including those last seen in coalitions that are currently unavailable.

    This lets pipeline definitions that refer to such an asset still load, so that their other steps can run. The asset
    itself cannot be read.
    """
    rows = list_all_partner_assets(core)
    cores = core.coalitions
    path = home.partner_assets
    if not cores.has_multiple:
        return rows
    cached_rows: list[PartnerAsset] = []
    with suppress(ConfigError, msgspec.MsgspecError, UnicodeError):
        cached_rows = msgspec.json.decode(read_file(path, COVERAGE_BYTES_MAX)[0], type=list[PartnerAsset])
    listed = {row.asset for row in rows}
    rows += [
        e
        for e in cached_rows
        if e.asset not in listed and any(unavailable.may_govern(e.asset) for unavailable in cores.unavailable)
    ]
    if rows != cached_rows:
        with suppress(ConfigError):
            write_file(path, msgspec.json.encode(rows))
    return rows


def _require_intent_coalitions_available(core: CoalitionCore, intent: bytes) -> None:
    cores = core.coalitions
    ids = [
        intent,
        *map(
            bytes.fromhex, load_intent_state(cores.find_core_with_record(intent, core), intent).together_with
        ),
    ]
    holders = {id_: cores.find_core_with_record(id_, core) for id_ in ids}
    intent_records = [(holder, holder.record_set.get(id_)) for id_, holder in holders.items()]
    for holder, record in intent_records:
        if record is not None and isinstance(record.body, Intent):
            cores.require_coalitions_available(group.asset for group in record.body.classes)
            cores.require_coalitions_available(
                slot[1] for slots in get_crossing_slots(holder, record.id).values() for slot in slots
            )
    if any(record is None for _, record in intent_records):
        raise cores.unavailable[0].build_unavailable_error()

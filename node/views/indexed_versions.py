"""Lists the organization's asset versions that contain decisions about people, for `comity why --subject`.

Each such version should have an index that lists the people concerned. This module searches the signed records rather
than those indexes, so that it can notice when an index has been lost. These functions run on the node's worker thread.
"""

from __future__ import annotations

from typing import Final, Literal

from comity.attestation.state_machines.invalidation import get_retraction_outcomes
from comity.node.access_checks.list_losses import find_opt_out_lists
from comity.node.client.subject_index_schemas import DecisionInput, IndexedPage, IndexedVersion
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import iter_cross_coalition_inputs
from comity.node.core.heads import list_environment_heads
from comity.node.derived_state.assets import resolve_asset_id
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.serialization.verified import VerifiedRecord

PAGE_RECORDS: Final = 200
PAGE_INPUTS: Final = 2_000
"""A page ends after `PAGE_RECORDS` records or this many inputs, because the node's other work waits while it is built.
"""


def list_indexed_versions_page(core: CoalitionCore, asset: str, after: int) -> IndexedPage:
    """Return one page of the versions that have an index of the people that their rows are about.

    The page covers one asset, or all assets if `asset` is empty. It starts after the store's row number `after`.
    An opt-out list records people's own choices, so it is left out, unless it is named or has input assets.
    """
    asset_filter = resolve_asset_id(core, asset) if asset else ""
    opt_out_lists = set[str]() if asset else find_opt_out_lists(core)
    inputs = 0
    versions: list[IndexedVersion] = []
    rows = core.store.list_versions_with_subjects(core.coalition, after, PAGE_RECORDS)
    for row in rows:
        version = (
            core.record_set.get(row.id, MaterializationRecord) if row.member == core.identity.member else None
        )
        if version is not None and version.body.asset in opt_out_lists and not version.body.inputs:
            continue
        if version is not None and asset_filter in ("", version.body.asset):
            versions.append(_describe_indexed_version(core, version))
            inputs += len(versions[-1]["inputs"])
        if inputs > PAGE_INPUTS:
            return {"versions": versions, "next": row.row_number}
    return {"versions": versions, "next": rows[-1].row_number if len(rows) == PAGE_RECORDS else 0}


def _describe_indexed_version(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> IndexedVersion:
    body = version.body
    intent_record = core.record_set.get(body.intent, Intent)
    intent = intent_record.body if intent_record is not None else None
    cross_coalition_inputs = (
        core.coalitions.find_versions_in_slot(slot)[:1]
        for _, slot in iter_cross_coalition_inputs(core, version)
    )
    return {
        **_build_version_reference(version.id, version),
        "at": version.header.at,
        "realm": version.header.realm,
        "state": _determine_version_state(core, version),
        "purpose": version.header.governance.purpose if version.header.governance is not None else "",
        "requester": intent.requester if intent is not None else "",
        "code": intent.code.digest.hex() if intent is not None else "",
        "permit": body.permit.hex(),
        "inputs": [
            *(
                _build_version_reference(source, core.record_set.get(source, MaterializationRecord))
                for source in body.inputs
            ),
            *(
                _build_version_reference(source.id, source)
                for records in cross_coalition_inputs
                for _, source in records
            ),
        ],
        "index": (body.subjects or b"").hex(),
    }


def _build_version_reference(
    actuation: bytes, version: VerifiedRecord[MaterializationRecord] | None
) -> DecisionInput:
    body = version.body if version is not None else None
    return {
        "actuation": actuation.hex(),
        "asset": body.asset if body else "",
        "partition": body.partition if body else "",
        "generation": body.generation if body else 0,
        "digest": body.content.digest.hex() if body and body.content.bound_by != "nothing" else "",
    }


def _determine_version_state(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> Literal["current", "replaced", "rolled_back", "quarantined"]:
    if outcomes := get_retraction_outcomes(core.record_set, version):
        return "rolled_back" if "rolled_back" in outcomes else "quarantined"
    heads = list_environment_heads(core, version.body.asset, version.body.partition, version.header.realm)
    return "current" if any(head.actuation == version.id for head in heads) else "replaced"

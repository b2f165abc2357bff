"""The API route from which a job gets the bundle for a version that it may write."""

from __future__ import annotations

from starlette.responses import Response

from comity.attestation.bundles.roots import build_roots, compute_roots_fingerprint
from comity.node.api.context import (
    NodeContextParam,
    RecordId,
    create_role_routes,
    fetch_lineage,
    parse_record_id,
)
from comity.node.api.scope_targets import VersionAccess
from comity.node.client.bundle_schemas import VersionBundle
from comity.node.client.problems import RequestRefusedError
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.versions import get_version_record, list_records_across_coalitions
from comity.node.views.lineage import build_record_bundle

routes = create_role_routes("bridge")


@routes.get("/version-bundles/{record}", VersionBundle)
async def get_version_bundle(at: NodeContextParam, record: RecordId) -> Response:
    """Get the bundle for one of your organization's versions, from the coalition with the fewest partners."""
    await at.authorize_request(VersionAccess(record))
    core, target = await at.service.call(_select_record, at.core, parse_record_id(record))
    await fetch_lineage(at.with_core(core).service, target.hex())
    return await at.call_and_respond(_build_version_bundle, core, target)


def _select_record(core: CoalitionCore, record_id: bytes) -> tuple[CoalitionCore, bytes]:
    """Among a version's records in all coalitions, select the one whose bundle reveals the fewest partners."""
    core = core.coalitions.find_core_with_record(record_id, core)
    version = get_version_record(core, record_id)
    if version.member != core.identity.member:
        raise RequestRefusedError(
            "not_found", f"Your organization has no version with the ID {record_id.hex()[:16]}.", 404
        )
    records = list_records_across_coalitions(core, version)
    core, version = min(records, key=lambda pair: len(_list_partners(pair[0])))
    return core, version.id


def _list_partners(core: CoalitionCore) -> list[str]:
    members: set[str] = set()
    for epoch in core.record_set.epochs.values():
        members.update(epoch.members)
    return sorted(members - {core.identity.member})


def _build_version_bundle(core: CoalitionCore, target: bytes) -> VersionBundle:
    roots = build_roots(core.record_set.list_epoch_records(), -1)
    return VersionBundle(
        bundle=build_record_bundle(core, target, workloads=True),
        fingerprint=compute_roots_fingerprint(roots).hex(),
        coalition_name=roots.name,
        partners=_list_partners(core),
    )

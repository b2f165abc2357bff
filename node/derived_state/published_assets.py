"""Lists the assets that partners publish, with their latest versions and states.

These functions run in the node's worker thread.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.node.client.command_schemas import PartnerAsset
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import find_readable_head, resolve_effective_head
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import iter_permit_problems, list_adverse_findings
from comity.node.messages.coded_reasons import build_governance_summary
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.store.rows import Head
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.name_escaping import AssetName
from comity.protocol.serialization.verified import VerifiedRecord

PARTNER_SLOTS_MAX: Final = 2_000
"""The maximum number of versions listed per namespace, so that no member can crowd out another's versions."""


def list_all_partner_assets(core: CoalitionCore) -> list[PartnerAsset]:
    """List the latest version of each partner asset partition across all of the node's coalitions.

    See `list_coalition_partner_assets` for details.
    """
    active = core.coalitions.list_active_cores()
    rows: list[PartnerAsset] = []
    for coalition in core.coalitions:
        if coalition not in active:
            rows.extend(
                replace(row, problem=f"your organization is no longer a member of {coalition.name}")
                for row in list_coalition_partner_assets(coalition)
            )
    current = (row for coalition in active for row in list_coalition_partner_assets(coalition))
    rows += sorted(current, key=lambda row: (row.generation, not row.problem))
    newest = {(row.asset, row.partition): row for row in rows}
    return [newest[slot] for slot in sorted(newest)]


def list_coalition_partner_assets(core: CoalitionCore) -> list[PartnerAsset]:
    """List the latest committed versions of current and former partners' assets, in this node's default environment.

    Versions that no step can read are listed too, and flagged with `out_of_date` or `problem`. If they were omitted,
    the asset graph of the pipeline that reads them would change, and a step that reads all partitions would silently
    skip them.
    """
    rows: list[PartnerAsset] = []
    heads, omitted = _select_partner_heads(core)
    for head in heads:
        newest = resolve_effective_head(core.record_set, head)
        readable = find_readable_head(core, newest) if newest is not None else head
        version = (
            core.record_set.get(readable.actuation, MaterializationRecord) if readable is not None else None
        )
        if version is None or version.header.governance is None:
            continue
        codes = {finding.cause.code for finding in list_adverse_findings(core, version)}
        codes.update(finding.cause.code for _, finding in iter_permit_problems([(core, version)]))
        problem = ""
        if core.record_set.epoch.find_asset_writer(version.body.asset) is None:
            problem = f"the organization that writes it is no longer a member of {core.name}"
        elif newest is None:
            problem = "its latest version was invalidated"
        elif codes - {OUT_OF_DATE}:
            problem = f"its latest version was rejected ({', '.join(sorted(codes))})"
        row = _build_partner_asset(version, version.header.governance)
        rows.append(
            replace(
                row, out_of_date=OUT_OF_DATE in codes, problem=problem, is_truncated=head.asset in omitted
            )
        )
    return sorted(rows, key=lambda row: (row.asset, row.partition))


def count_omitted_partner_versions(core: CoalitionCore) -> int:
    """Count the versions that `list_all_partner_assets` omits because a partner's domain has too many to list."""
    return sum(
        sum(_select_partner_heads(coalition)[1].values()) for coalition in core.coalitions.list_active_cores()
    )


def _select_partner_heads(core: CoalitionCore) -> tuple[list[Head], dict[str, int]]:
    """Select the latest version of each partition of the partners' assets, up to a limit for each partner domain.

    The limit is `PARTNER_SLOTS_MAX` versions. If a domain has more, the assets with the most partitions are cut down to
    an equal number of versions each.

    Returns the selected versions, and the number of omitted versions for each asset.
    """
    chosen: list[Head] = []
    members = (member for epoch in core.record_set.chain for member in epoch.members.values())
    domains = {
        domain for member in members if member.id != core.identity.member for domain in member.namespaces
    }
    omitted = dict[str, int]()
    realm = get_default_environment(core)
    for domain in sorted(domains):
        heads_per_asset = iter_heads_by_asset(core.store, build_head_name(domain, realm), core.coalition)
        assets = sorted(
            (heads for heads in heads_per_asset if not is_pooled_query_pattern(heads[0].asset)), key=len
        )
        remaining = PARTNER_SLOTS_MAX
        for index, heads in enumerate(assets):
            share = min(len(heads), -(-remaining // (len(assets) - index)))
            chosen += heads[len(heads) - share :]
            remaining -= share
            if share < len(heads):
                omitted[heads[0].asset] = len(heads) - share
    return chosen, omitted


def _build_partner_asset(
    version: VerifiedRecord[MaterializationRecord], state: GovernanceState
) -> PartnerAsset:
    body = version.body
    return PartnerAsset(
        asset=body.asset,
        partition=body.partition,
        actuation=version.id.hex(),
        digest=body.content.digest.hex(),
        media_type=body.content.media_type,
        generation=body.generation,
        made_at=version.header.at,
        rows=body.content.rows,
        columns=list(body.content.columns),
        governance=build_governance_summary(state),
    )


def list_partner_assets_in_policy(core: CoalitionCore) -> list[str]:
    """List the IDs of the partner assets that a policy specifies by exact path. The member part may be a wildcard."""
    names: set[str] = set()
    for bundle in core.policies:
        for rule in bundle.policy.assets:
            pattern = AssetName.from_id(rule.pattern)
            if not pattern.path or "*" in pattern.path:
                continue
            domains = [d for m in core.record_set.epoch.members.values() for d in m.namespaces]
            names |= {f"{domain}/{pattern.path}" for domain in domains if pattern.member in ("*", domain)}
    return sorted(n for n in names if core.record_set.epoch.find_asset_writer(n) != core.identity.member)

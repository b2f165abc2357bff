"""Builds the overview's tables of the organization's assets and exports, with one row for each across coalitions."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple

from comity.node.client.export_responses import ExportState
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import resolve_effective_head
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.deliveries import find_route
from comity.node.derived_state.exports import build_review_command
from comity.node.derived_state.inspections import find_asset_inspection
from comity.node.store.head_names import build_head_name
from comity.node.store.queries import iter_heads_by_asset
from comity.node.views.delivery_attempts import AttemptIndex, identify_attempt
from comity.node.views.exports import iter_active_exports
from comity.node.views.invalidated_versions import list_own_invalidated_versions
from comity.node.views.paging import LISTED_MAX
from comity.node.views.stored_data import StoredDataScan
from comity.node.views.version_disclosures import DisclosureReader, describe_columns, find_record_row
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.pooling.records import is_pooled_query_pattern
from comity.protocol.serialization.name_escaping import unescape_column_name

ASSET_BATCH_SIZE: Final = 10
"""Number of assets to read before yielding to other work. A batch takes about a hundredth of a second."""


class LatestVersion(NamedTuple):
    """An asset's latest version, or that of its last partition. `summary` is the asset's row in the overview."""

    partition: str
    generation: int
    at: int
    summary: dict[str, Any]
    destination: str
    delivery: str
    """The `AttemptStatus` of a version of `comity export`, or an empty string for any other version."""


def read_latest_versions(
    first: CoalitionCore, attempts: AttemptIndex
) -> Generator[None, None, dict[str, LatestVersion]]:
    """Read the latest version of each of this organization's assets."""
    reader = DisclosureReader()
    versions = dict[str, LatestVersion]()
    for core in first.coalitions:
        member = core.record_set.epoch.members.get(core.identity.member)
        realm = get_default_environment(core)
        domains = [build_head_name(domain, realm) for domain in (member.namespaces if member else ())]
        assets = (
            heads for domain in domains for heads in iter_heads_by_asset(core.store, domain, core.coalition)
        )
        for number, heads in enumerate(assets):
            if number % ASSET_BATCH_SIZE == 0 or len(heads) > LISTED_MAX:
                yield
            candidates = (head for head in reversed(heads) if not is_pooled_query_pattern(head.asset))
            head = next(
                filter(None, (resolve_effective_head(core.record_set, head) for head in candidates)), None
            )
            if head is None or (row := find_record_row(core, head.actuation)) is None:
                continue
            asset, contents, _ = reader.read(core, row)
            position = (head.partition, head.generation)
            known = versions.get(asset)
            is_newer = known is None or position > (known.partition, known.generation)
            if asset and is_newer and not get_extract_source(asset):
                summary = {
                    "asset": asset,
                    "partition": head.partition,
                    "names": list(map(unescape_column_name, contents.columns)),
                    **describe_columns(core, asset, contents),
                }
                body = row.read_body(MaterializationRecord)
                route = find_route(core, body.intent) if body else None
                destination = route.destination if route else ""
                delivery = ""
                if body and route:
                    delivery = attempts.get_status(core, row.id, body.intent, identify_attempt(core, row.id))
                versions[asset] = LatestVersion(*position, row.at, summary, destination, delivery)
    return versions


def describe_stored_data(asset: str, scans: Sequence[StoredDataScan]) -> dict[str, Any]:
    """Return the fields of an asset's row that say whether its record still describes the stored data."""
    inspections = (
        find_asset_inspection(scan.core, asset, get_default_environment(scan.core)) for scan in scans
    )
    warnings = {warning["code"]: warning for scan in scans for warning in scan.warnings.get(asset, ())}
    return {
        "inspection": next(filter(None, inspections), None),
        "warnings": list(warnings.values()),
        "is_in_audit_mode": scans[0].core.read_audit_mode().covers(asset),
    }


def build_export_rows(
    scans: Sequence[StoredDataScan], versions: dict[str, LatestVersion]
) -> Generator[None, None, list[dict[str, Any]]]:
    """Build one row for each export, starting with those that have a warning or need a review."""
    rules: dict[str, list[dict[str, Any]]] = {}
    invalid = defaultdict[str, set[str]](set)
    for scan in scans:
        governance = scan.core.record_set.get_governance()
        if governance is None or scan.core not in scan.core.coalitions.list_active_cores():
            continue
        for found in list_own_invalidated_versions(scan.core):
            if found.newest and (version := scan.core.record_set.get(found.actuation, MaterializationRecord)):
                invalid[version.body.asset].add(found.state)
        for export in iter_active_exports(scan.core, governance):
            yield from scan.scan_export(export.asset)
            rules.setdefault(export.asset, []).append(_describe_export_rule(scan.core, export))
            yield
    rows: list[dict[str, Any]] = []
    for asset in sorted(rules):
        recorded = _describe_recorded_columns(versions[asset]) if asset in versions else None
        first, *others = sorted(rules[asset], key=lambda rule: not rule["review"])
        stored = describe_stored_data(asset, scans) | {"invalid": sorted(invalid[asset])}
        rows.append({"asset": asset, **first, "other_rules": others, "recorded": recorded, **stored})
        yield
    return sorted(
        rows,
        key=lambda row: (
            not (row["warnings"] or row["invalid"] or row["is_in_audit_mode"]),
            not row["review"],
        ),
    )


def _describe_recorded_columns(version: LatestVersion) -> dict[str, Any]:
    return {
        **version.summary,
        "at": version.at,
        "destination": version.destination,
        "delivery": version.delivery,
    }


def _describe_export_rule(core: CoalitionCore, export: ExportState) -> dict[str, Any]:
    """Describe how one coalition's policy treats an export, with columns grouped by state as in the export review."""
    by_state: dict[str, list[str]] = {}
    for column in export.columns:
        by_state.setdefault(column.state, []).append(column.name)
    return {
        "coalition": core.name if core.coalitions.has_multiple else "",
        "is_shared": not core.is_sole_member,
        "kind": export.kind,
        "columns": by_state,
        "is_unseen": export.is_unseen,
        "own_writes": export.own_writes,
        "review": build_review_command(core) if export.is_undecided else "",
    }

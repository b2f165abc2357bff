"""Builds the rows of an export's page: each column's latest record, and the combined result of all policies."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any, Final

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.policy.exports import get_export_settings
from comity.node.client.export_responses import ExportColumn, ExportState
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.versions import list_latest_versions
from comity.node.views.column_facts import DecidedVersion, read_column_facts
from comity.node.views.exports import iter_active_exports
from comity.node.views.version_disclosures import compile_epoch
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name

OUTCOMES: Final = ("withheld", "unlisted", "unknown", "flagged", "replaced", "kept_personal", "kept", "open")
"""What a policy can do with a column in the next run, strictest first."""


def build_column_rows(
    core: CoalitionCore, asset: str, partition: str
) -> Iterator[list[dict[str, Any]] | None]:
    """Build one row for each column of an export, yielding `None` between batches of work and finally the rows."""
    outcomes: dict[CoalitionCore, dict[str, str]] = {}
    reported = defaultdict[str, list[ExportColumn]](list)
    for coalition in core.coalitions.list_active_cores():
        if (governance := coalition.record_set.get_governance()) is None:
            continue
        for export in iter_active_exports(coalition, governance):
            yield None
            if export.asset == asset:
                outcomes[coalition] = {}
                for column in export.columns:
                    outcomes[coalition][column.name] = _predict_outcome(governance, export, column)
                    reported[column.name].append(column)
                break
    records = list_latest_versions(core, asset, partition, get_default_environment(core))
    decided: list[DecidedVersion] = []
    for coalition, record in records:
        if permitted := find_permitted_partition(record.body, coalition.record_set.get):
            is_known = permitted.permit.epoch in coalition.record_set.epochs
            policies = compile_epoch(coalition, permitted.permit.epoch) if is_known else None
            decided.append(DecidedVersion(coalition, record, permitted, policies))
    version = records[0][1] if records else None
    recorded = map(unescape_column_name, version.body.content.columns if version else ())
    rows: list[dict[str, Any]] = []
    for name in dict.fromkeys([*reported, *recorded]):
        by_coalition = {coalition: known.get(name, "unknown") for coalition, known in outcomes.items()}
        strictest = min(by_coalition.values(), key=OUTCOMES.index, default="unknown")
        deciders = [coalition for coalition, outcome in by_coalition.items() if outcome == strictest]
        facts = read_column_facts(version, decided, escape_column_name(name)) if version else None
        rows.append(
            {
                "name": name,
                "latest": asdict(facts) if facts else None,
                "next": strictest,
                "decided_by": [
                    {"coalition": each.name, "is_shared": not each.is_sole_member} for each in deciders
                ],
                "sources": sorted({source for column in reported[name] for source in column.sources}),
                "is_personal": any(
                    column.is_personal and not column.has_stopped for column in reported[name]
                ),
                "is_flagged": any(column.has_stopped for column in reported[name]),
            }
        )
        yield None
    yield rows


def _predict_outcome(governance: Governance, export: ExportState, column: ExportColumn) -> str:
    """Return one of `OUTCOMES`, distinguishing the reasons why a column can be undecided."""
    if export.kind == "unplaced":
        return "unknown"
    if export.kind == "open":
        return "open"
    if column.state != "undecided":
        return column.state
    settings = map(get_export_settings, governance.list_exports(export.asset))
    is_listed = all(entry.is_allowlisted(escape_column_name(column.name)) for entry in settings)
    return "flagged" if is_listed and export.kind == "listed" else "unlisted"

"""Builds the rows of an export's page: each column's latest record, and the combined result of all policies."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any, Final

from comity.attestation.evaluation.claims import find_permitted_partition
from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.policy.exports import get_export_settings
from comity.attestation.state_machines.stricter_policies import (
    find_newly_withheld_columns,
    find_restrictions_under_name,
)
from comity.node.client.export_responses import ColumnState, ExportColumn, ExportState
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.derived_state.export_attempts import list_attempts
from comity.node.derived_state.stricter_rules import is_refused_by_current_rules
from comity.node.derived_state.versions import Version, list_latest_versions
from comity.node.views.column_facts import DecidedVersion, read_column_facts
from comity.node.views.exports import iter_active_exports
from comity.node.views.version_disclosures import compile_epoch
from comity.protocol.decision_inputs.column_classes import fold_case
from comity.protocol.decision_inputs.value_obligations import REPLACEMENT_LABELS
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name

OUTCOMES: Final = (
    "refused",
    "withheld",
    "unlisted",
    "unknown",
    "flagged",
    *REPLACEMENT_LABELS.values(),
    "replaced",
    "kept_personal",
    "kept",
    "open",
)
"""What a policy can do with a column in the next run, strictest first."""
_SENT_OUTCOMES: Final = OUTCOMES[OUTCOMES.index("replaced") :]
"""The outcomes of an export's settings that its Cedar rules can change or specify."""


def build_column_rows(
    core: CoalitionCore, asset: str, partition: str
) -> Iterator[list[dict[str, Any]] | None]:
    """Build one row for each column of an export, yielding `None` between batches of work and finally the rows."""
    outcomes: dict[CoalitionCore, dict[str, str]] = {}
    reported = defaultdict[str, list[ExportColumn]](list)
    records = list_latest_versions(core, asset, partition, get_default_environment(core))
    latest = dict(records)
    for coalition in core.coalitions.list_active_cores():
        if (governance := coalition.record_set.get_governance()) is None:
            continue
        for export in iter_active_exports(coalition, governance):
            yield None
            if export.asset == asset:
                outcomes[coalition] = {}
                for column in (*export.columns, *_list_unseen_columns(governance, export)):
                    outcomes[coalition][column.name] = _predict_outcome(governance, export, column)
                    reported[column.name].append(column)
                if coalition in latest:
                    outcomes[coalition] |= _apply_rules(
                        coalition, governance, latest[coalition], outcomes[coalition]
                    )
                break
    sent = [attempt.columns for attempt in list_attempts(core, asset) if attempt.status != "failed"]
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
                "was_sent": bool(sent) and name in sent[-1],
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


def _list_unseen_columns(governance: Governance, export: ExportState) -> list[ExportColumn]:
    """List the allowlisted columns that no run has reported, such as those that were allowed after the last run."""
    seen = {fold_case(escape_column_name(column.name)) for column in export.columns}
    settings = [get_export_settings(entry) for entry in governance.list_exports(export.asset)]
    columns: list[ExportColumn] = []
    for name in governance.get_export_allowlist(export.asset) or ():
        if fold_case(name) in seen:
            continue
        state: ColumnState = "kept"
        if any(entry.is_replaced(name, ()) for entry in settings):
            state = "replaced"
        elif all(fold_case(name) in entry.personal for entry in settings):
            state = "kept_personal"
        columns.append(ExportColumn(unescape_column_name(name), state))
    return columns


def _apply_rules(
    core: CoalitionCore, governance: Governance, version: Version, outcomes: dict[str, str]
) -> dict[str, str]:
    """Return the outcomes that the Cedar rules change, if the step of the latest version runs again."""
    names = {
        escape_column_name(name): name for name, outcome in outcomes.items() if outcome in _SENT_OUTCOMES
    }
    if is_refused_by_current_rules(core, version):
        return dict.fromkeys(names.values(), "refused")
    found = find_restrictions_under_name(
        core.record_set, governance, version, version.body.asset, tuple(names)
    )
    if found.refuses:
        return {}
    changed: dict[str, str] = {}
    for code, label in reversed(REPLACEMENT_LABELS.items()):
        replaced = {each.parameters.get("column") for each in found.obligations if each.code == code}
        changed |= {name: label for name in names.values() if name.casefold() in replaced}
    # A rule can depend on facts that only a real run has. If it let a column through before, it will do so again.
    passed = set(version.body.content.columns) - set(
        find_newly_withheld_columns(core.record_set, governance, version)
    )
    return changed | {names[name]: "withheld" for name in found.columns if name not in passed}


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

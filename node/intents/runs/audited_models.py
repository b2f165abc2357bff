"""Works out the classes of the rows that a step in audit mode stores in the tables of dbt models."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.evaluation.inherited_classes import unpack_column_classes
from comity.node.client.step_schemas import StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.audit_mode_outcomes import (
    AuditModeOutcome,
)
from comity.node.derived_state.audited_classes import save_audited_classes
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN, compute_column_key
from comity.protocol.decision_inputs.governance_state import GovernanceState
from comity.protocol.limits import BODY_BYTES_MAX
from comity.protocol.serialization.encoding import decode


def save_model_classes(
    core: CoalitionCore, request: StepRequest, by_asset: Mapping[str, list[AuditModeOutcome]]
) -> None:
    """Remember the classes of the rows that a step stores in the tables of dbt models."""
    governance = core.record_set.get_governance()
    models = {
        resolve_asset_id(core, out.asset): out for out in request.outputs if out.model_code or out.keeps_rows
    }
    if governance is None or not models:
        return
    inputs = [spec.asset for spec in request.inputs]
    reads = dict[str, set[str]]()
    for asset, output in models.items():
        names = inputs if output.reads is None else output.reads
        reads[asset] = {resolve_asset_id(core, name) for name in names} - {asset}
    try:
        order = list(TopologicalSorter(reads).static_order())
    except CycleError:
        order = list(models)
    with core.coalitions.node_state.open_batch(durable=True):
        for asset in order:
            if asset in models and asset in by_asset:
                classes = frozenset(_iter_stored_classes(governance, by_asset[asset]))
                keeps_rows = models[asset].keeps_rows
                save_audited_classes(core, asset, request.run, classes, reads[asset], keeps_rows=keeps_rows)


def _iter_stored_classes(
    governance: Governance, findings: list[AuditModeOutcome]
) -> Iterator[tuple[str, str]]:
    """Yield each class with a column's hex key, for the rows that audit mode stores without withholding anything."""
    if findings and findings[0].state:
        state = decode(findings[0].state, GovernanceState, BODY_BYTES_MAX)
        for (name, _), keys in unpack_column_classes(governance, state.column_classes).items():
            yield from ((name, key.hex()) for key in keys if name != PLAIN)
    # The state omits the personal columns of an allowlist, because a permit would withhold them.
    for finding in findings:
        if finding.cause.code == "personal_kept":
            for column in filter(None, str(finding.cause.parameters.get("columns", "")).split(",")):
                yield PERSONAL, compute_column_key(column).hex()

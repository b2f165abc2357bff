"""Finds the columns that a coalition allows in an export, but withholds from an asset that reads the export.

An asset without a policy entry inherits the class `outgoing` from an export, but doesn't inherit `keep_personal`. Steps
use this information to fail instead of losing the column. It never changes a permit.
"""

from __future__ import annotations

from dataclasses import replace

from comity.node.client.export_schemas import UpstreamAllowance
from comity.node.client.step_schemas import PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import has_exact_entry
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.serialization.name_escaping import unescape_column_name


def add_upstream_allowances(
    core: CoalitionCore, intent: Intent, outputs: list[PermittedOutput]
) -> list[PermittedOutput]:
    """Return a permit's outputs, with `allowed_upstream` set on those that lose a column for lack of an allowlist."""
    governance = core.record_set.get_governance()
    restricted = {
        output.asset: output for output in outputs if not (output.all_columns or output.has_allowlist)
    }
    if governance is None or core.is_sole_member or not restricted:
        return outputs
    allowances: dict[str, list[UpstreamAllowance]] = {}
    for group in intent.classes:
        if group.asset not in restricted:
            continue
        output = restricted[group.asset]
        if output.export is None and governance.list_asset_rules(group.asset):
            # The asset has been given another class, so its columns are withheld deliberately.
            continue
        inputs = core.record_set.get_all(group.collect_input_ids(), MaterializationRecord)
        assets = sorted({version.body.asset for version in inputs})
        exports = [export for asset in assets for export in governance.list_exports(asset)]
        personal = {unescape_column_name(name) for export in exports for name in export.personal}
        if withheld := personal.difference(output.filter_allowed_columns(personal)):
            listed = {unescape_column_name(name) for export in exports for name in export.columns}
            allowances[group.asset] = [
                UpstreamAllowance(
                    core.name,
                    sorted(withheld),
                    sorted(listed - withheld),
                    lacks_entry=not has_exact_entry(core, group.asset),
                )
            ]
    return [
        replace(output, allowed_upstream=allowances[output.asset]) if output.asset in allowances else output
        for output in outputs
    ]

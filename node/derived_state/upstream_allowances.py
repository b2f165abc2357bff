"""Finds the columns that a coalition allows in an export, but withholds from an asset that reads the export.

An asset without a policy entry inherits the class `outgoing` from an export, but doesn't inherit `keep_personal`. Steps
use this information to fail instead of losing the column. It never changes a permit.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from comity.attestation.policy.releases import is_class_within
from comity.node.client.export_schemas import OUTGOING, UpstreamAllowance
from comity.node.client.step_schemas import PermittedOutput
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.exports import has_exact_entry
from comity.node.derived_state.results import VersionRecord
from comity.node.derived_state.sealing import is_sealed, is_sealed_class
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
            data_class = _select_data_class(core, group.asset, inputs)
            has_sealed_input = any(is_sealed(core, version) for version in inputs)
            lacks_entry = not has_exact_entry(core, group.asset)
            allowances[group.asset] = [
                UpstreamAllowance(
                    core.name,
                    sorted(withheld),
                    sorted(listed - withheld),
                    lacks_entry,
                    data_class,
                    unseals=lacks_entry and has_sealed_input and not is_sealed_class(core, data_class),
                )
            ]
    return [
        replace(output, allowed_upstream=allowances[output.asset]) if output.asset in allowances else output
        for output in outputs
    ]


def _select_data_class(core: CoalitionCore, asset: str, inputs: Sequence[VersionRecord]) -> str:
    """Choose an entry's class from those that the output has or inherits, preferring sealed and narrow ones."""
    classes = {entry.data_class for bundle in core.policies if (entry := bundle.find_asset_rule(asset))}
    inherited = {
        name for version in inputs if (state := version.header.governance) for name in state.data_classes
    }
    if not has_exact_entry(core, asset):
        classes |= inherited
    sealed = [name for name in classes if is_sealed_class(core, name)]
    exported = [name for name in classes if is_class_within(name, OUTGOING)]
    return max(sorted(sealed or exported), key=lambda name: name.count("/"), default=OUTGOING)

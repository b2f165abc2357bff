"""Finds, for `comity policy review`, the assets whose steps would fail because they write personal data directly."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import chdir, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import typer

from comity.libraries.export_detection import ProjectAsset, find_direct_writers
from comity.node.cli.rules.rule_proposals import read_project
from comity.node.client import NodeError
from comity.node.client.export_responses import ExportsResponse, ExportState
from comity.node.client.export_schemas import DirectWriteRequest
from comity.node.client.local_node import RULES_FOLDER
from comity.node.coalition.policy_edits import PolicyEditor
from comity.node.coalition.scripted_tables import find_script_outputs
from comity.node.derived_state.export_entries import is_default_entry
from comity.node.signing.context import SigningContext
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name

WRITER_REASON_PREFIX: Final = "it appears to write or upload data"


def add_direct_writers(
    exports: ExportsResponse,
    signing: SigningContext,
    path: Path,
    policy: PolicyEditor,
    known: Collection[str],
) -> ExportsResponse:
    """Add the writers in the project of the policy file at `path` that need an entry, as possible exports.

    `known` has the IDs of assets that have run.
    """
    folder = path.absolute().parent
    if folder.name != RULES_FOLDER or not policy.document.values.get("closed"):
        return exports
    with chdir(folder.parent):
        locations = read_project(None)
    for name, location in locations.items():
        if location.problem:
            problem = location.problem.partition("\n")[0]
            typer.echo(
                f"Warning: Cannot check which assets in {name} write data directly: {problem}", err=True
            )
    # Without a node directory, the organization is known only from its assets.
    member = next((AssetName.from_id(export.asset).member for export in exports.exports), "member.invalid")
    with suppress(ConfigError):
        member = signing.read_config().member

    def is_unclassified(name: str) -> bool:
        asset = f"{member}/{escape_asset_name(name)}"
        entry = policy.find_entry(asset)
        if not entry or not is_default_entry(entry["pattern"], entry["data_class"]):
            return False
        return asset not in known or _has_personal_data(signing, DirectWriteRequest(name, [], []))

    found = find_script_outputs(folder.parent, is_unclassified)
    found += (table for location in locations.values() for table in location.tables)
    tables = {table.asset: table for table in found}
    has_run = {name for name in tables if f"{member}/{escape_asset_name(name)}" in known}
    listed = {*exports.unclassified, *(export.asset for export in exports.exports)}
    added: list[ExportState] = []
    for name, calls in find_direct_writers(found).items():
        asset = f"{member}/{escape_asset_name(name)}"
        entry = policy.find_entry(asset)
        if not entry or asset in listed or not is_default_entry(entry["pattern"], entry["data_class"]):
            continue
        others = [call for call in calls if call not in entry.get("own_writes", ())]
        is_internal = entry["data_class"].partition("/")[0] == "internal" and "keep" not in entry
        if others and is_internal and _may_have_personal_data(signing, tables, name, has_run):
            sign = f"{WRITER_REASON_PREFIX} ({', '.join(others)}), so its step fails if it handles personal columns"
            added.append(ExportState(asset, "unplaced", [], sign=sign))
    return replace(exports, exports=[*exports.exports, *added])


def _may_have_personal_data(
    signing: SigningContext, tables: Mapping[str, ProjectAsset], name: str, has_run: Collection[str]
) -> bool:
    """Check an asset against its nearest ancestors that have run. Columns that nobody knows yet may be personal."""
    inputs: list[str] = []
    columns: list[str] = []
    queue = [name]
    for current in queue:
        table = tables.get(current)
        if table is None or (current in has_run and current != name):
            inputs.append(current)
            continue
        if not table.parents and not table.columns and current not in has_run:
            return True
        columns += table.columns or table.mentioned
        queue += (parent for parent in table.parents if parent not in queue)
    return _has_personal_data(signing, DirectWriteRequest(name, inputs, columns))


def _has_personal_data(signing: SigningContext, request: DirectWriteRequest) -> bool:
    try:
        found = signing.create_bridge_client().check_direct_write(request)
    except (NodeError, ConfigError):
        # A read-only token can't make this request.
        return True
    return bool(found.columns or found.inputs)

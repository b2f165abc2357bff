"""Checks the names of the assets in an intent file: their spelling, and the records of their files."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from comity.protocol.spelling import asset_spelled
from comity.protocol.toml_document import Key, TomlDocument
from comity.steps.exec.plan import PlannedInput, PlannedOutput, ProcessPlan
from comity.steps.node_access.asset_names import name_problem, own_members
from comity.steps.node_access.governed_assets import GovernedAssets, read_governed_assets
from comity.steps.node_access.node_place import node_place
from comity.steps.storage.disk.asset_folder import actuation_beside, kept_versions, sidecar_of
from comity.steps.storage.port import words_of


def require_assets(plan: ProcessPlan, document: TomlDocument) -> None:
    """Check that every name is a valid asset id, and that no file is another asset according to its records.

    Raises:
        ConfigError: a name is invalid, differs only in capitals from an asset that policy covers, or is not the name in
            the records of the file.
    """
    governed = read_governed_assets(node_place(plan.home))
    for key, asset in _named(plan):
        if problem := name_problem(asset, governed):
            raise document.error(key, problem)
    for kind, files in (("inputs", plan.inputs), ("outputs", plan.outputs)):
        for name, each in files.items():
            problem = _other_asset(each, plan.path(each.file), governed)
            if problem:
                raise document.error((kind, name, "file"), problem)


def _other_asset(named: PlannedInput | PlannedOutput, file: Path, governed: GovernedAssets | None) -> str:
    """Why a file is not the asset that the intent file names; empty if its records say that it is, or if it has none.

    Records that cannot be read are a problem only for an input that no policy covers: the node refuses the others.
    """
    is_input = isinstance(named, PlannedInput)
    places = [file]
    if is_input:
        # Its records may be lost, and those of its earlier versions still there.
        with contextlib.suppress(OSError):
            places += reversed(kept_versions(file))
    recorded = next((each for each in places if os.path.lexists(sidecar_of(each))), None)
    if recorded is None:
        return ""
    beside, made = sidecar_of(recorded), actuation_beside(recorded)
    if made is None:
        is_covered = governed is None or governed.name([named.asset])
        return (
            ""
            if is_covered or not is_input
            else f"{beside} cannot be read: restore it, or make the file again"
        )
    asset, (member, _, own) = asset_spelled(named.asset), made.asset.partition("/")
    members = own_members(governed)
    is_same = asset == made.asset or (asset == own and (member in members or "" in members))
    if is_same and named.partition == made.partition:
        return ""
    return (
        f"this file is {words_of(made.asset, made.partition)}, according to the records beside it ({beside}): correct"
        " `asset`, `partition` or `file`"
    )


def _named(plan: ProcessPlan) -> Iterator[tuple[Key, str]]:
    for name, read in plan.inputs.items():
        yield ("inputs", name, "asset"), read.asset
    for name, made in plan.outputs.items():
        yield ("outputs", name, "asset"), made.asset

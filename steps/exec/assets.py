"""Checks the names of the assets in an intent file: their spelling, who may make them, and the records of their files.

An asset that no policy covers is made without a record. So misspelled names, and assets of other organizations, must
not pass as ungoverned. They are found before the intent is submitted.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import msgspec

from comity.node.client import TermForm
from comity.protocol.execution import Actuation
from comity.protocol.identifiers import AssetId
from comity.protocol.spelling import asset_spelled, is_whole
from comity.protocol.toml_document import Key, TomlDocument
from comity.steps.exec.plan import PlannedInput, PlannedOutput, ProcessPlan
from comity.steps.node_access.governed_assets import GovernedAssets, read_governed_assets
from comity.steps.node_access.node_place import node_place
from comity.steps.storage.files import (
    SIDECAR_BYTES_MAX,
    FileError,
    kept_versions,
    read_file,
    sidecar_of,
)
from comity.steps.storage.generations import made_in
from comity.steps.storage.input_asset import words_of

_SHOWN_MAX = 80
_SOMEBODY = "a.example"
"""Stands for the member when the name of an own asset is checked as a whole id."""


def require_assets(plan: ProcessPlan, document: TomlDocument) -> None:
    """Check that every name is a valid asset id, and that no file is another asset according to its records.

    Raises:
        ConfigError: a name is invalid, differs only in capitals from an asset that policy covers, or is not the name in
            the records of the file.
    """
    governed = read_governed_assets(node_place(plan.home))
    for key, asset in _named(plan):
        try:
            msgspec.convert(asset_spelled(asset if is_whole(asset) else f"{_SOMEBODY}/{asset}"), AssetId)
        except msgspec.ValidationError as exc:
            raise document.error(
                key,
                f"{asset[:_SHOWN_MAX]!r} is no name of an asset: write an own asset as 'released' or 'study/released',"
                " and a partner's asset with its member, as 'clinic-north.example/released'",
            ) from exc
        if governed is not None and not governed.name([asset]) and _folded(governed).name([asset.lower()]):
            raise document.error(
                key, f"{asset!r} is another asset than the governed one, whose name has other capital letters"
            )
    for kind, files in (("inputs", plan.inputs), ("outputs", plan.outputs)):
        for name, each in files.items():
            problem = _other_asset(each, plan.path(each.file), governed)
            if problem:
                raise document.error((kind, name, "file"), problem)


def not_ours(plan: ProcessPlan) -> list[TermForm]:
    """A cause for each output that belongs to another organization: only its writer makes an asset."""
    governed = read_governed_assets(node_place(plan.home))
    member = governed.member if governed is not None else ""
    own = _own_members(governed)
    return [
        TermForm(
            "not_the_writer",
            {"asset": each.asset, "member": member},
            message=f"{each.asset} is another organization's asset: only {each.asset.partition('/')[0]} makes it",
        )
        for each in plan.outputs.values()
        if is_whole(each.asset) and each.asset.partition("/")[0] not in own
    ]


def _own_members(governed: GovernedAssets | None) -> set[str]:
    """The first parts of the whole ids of own assets."""
    return {governed.member, *governed.namespaces} if governed is not None else {""}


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
    beside = next((sidecar_of(each) for each in places if os.path.lexists(sidecar_of(each))), None)
    if beside is None:
        return ""
    made = _made_there(beside)
    if made is None:
        is_covered = governed is None or governed.name([named.asset])
        return (
            ""
            if is_covered or not is_input
            else f"{beside} cannot be read: restore it, or make the file again"
        )
    asset, (member, _, own) = asset_spelled(named.asset), made.asset.partition("/")
    members = _own_members(governed)
    is_same = asset == made.asset or (asset == own and (member in members or "" in members))
    if is_same and named.partition == made.partition:
        return ""
    return (
        f"this file is {words_of(made.asset, made.partition)}, according to the records beside it ({beside}): correct"
        " `asset`, `partition` or `file`"
    )


def _made_there(beside: Path) -> Actuation | None:
    """The actuation in a sidecar; None if the sidecar is invalid."""
    try:
        found = read_file(beside, SIDECAR_BYTES_MAX)
    except FileError:
        return None
    made = made_in(found.data) if found is not None else None
    return made[1] if made is not None else None


def _named(plan: ProcessPlan) -> Iterator[tuple[Key, str]]:
    for name, read in plan.inputs.items():
        yield ("inputs", name, "asset"), read.asset
    for name, made in plan.outputs.items():
        yield ("outputs", name, "asset"), made.asset


def _folded(governed: GovernedAssets) -> GovernedAssets:
    observed = replace(governed.observed, patterns=tuple(map(str.lower, governed.observed.patterns)))
    return replace(governed, patterns=[pattern.lower() for pattern in governed.patterns], observed=observed)

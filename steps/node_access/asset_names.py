"""Validates asset names and files before `comity.step` or `comity exec` sends an intent.

It rejects invalid names, files that belong to another asset, and outputs that belong to a partner. Without these
checks, a misspelled name or a partner's asset could appear to be covered by no policy, and would then be written
without a record.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client import CodedReason
from comity.protocol.serialization.identifiers import AssetId
from comity.protocol.serialization.name_escaping import AssetName, escape_asset_name, has_member_prefix
from comity.steps.node_access.governed_assets import GovernedAssets
from comity.steps.storage.disk.asset_folder import (
    get_sidecar_path,
    list_earlier_versions,
    read_materialization_record,
)
from comity.steps.storage.interfaces import describe_asset_partition

_DISPLAYED_CHARS_MAX: Final = 80
_PLACEHOLDER_MEMBER: Final = "a.example"
"""A stand-in member name, used to validate an unprefixed asset name as a fully qualified ID."""


def explain_invalid_asset_name(asset: str, governed: GovernedAssets | None) -> str:
    """Return an error message if an asset name is invalid or differs from a governed name only by case.

    Return an empty string if the name is acceptable.
    """
    try:
        msgspec.convert(AssetName.from_user_input(asset, _PLACEHOLDER_MEMBER).id, AssetId)
    except msgspec.ValidationError:
        return (
            f"Invalid asset name {asset[:_DISPLAYED_CHARS_MAX]!r}. Specify your organization's assets by path, such as"
            " 'released' or 'study/released'. Prefix a partner's asset with the member name, such as"
            " 'clinic-north.example/released'."
        )
    if (
        governed is not None
        and not governed.is_any_enforced([asset])
        and _lowercase_patterns(governed).is_any_enforced([asset.lower()])
    ):
        return (
            f"{asset!r} differs from a governed asset's name only by case. Asset names are case-sensitive,"
            " so it would be treated as a different asset."
        )
    return ""


def explain_file_asset_mismatch(
    name: str, partition: str, file: Path, governed: GovernedAssets | None, *, is_input: bool
) -> str:
    """Check that a data file contains the asset that a step says it does, and return an error message if not.

    The file's actual asset is read from the records that are stored next to the file. Return an empty string if the
    records match, or if there are none.

    Unreadable records are reported only for an input that no policy covers. A governed input doesn't need the message,
    because the node itself refuses it in that case.
    """
    candidate_paths = [file]
    if is_input:
        # The file's own records may be lost while those of its earlier versions still exist.
        with contextlib.suppress(OSError):
            candidate_paths += reversed(list_earlier_versions(file))
    recorded_path = next((path for path in candidate_paths if os.path.lexists(get_sidecar_path(path))), None)
    if recorded_path is None:
        return ""
    sidecar = get_sidecar_path(recorded_path)
    body = read_materialization_record(recorded_path)
    if body is None:
        is_covered = governed is None or governed.is_any_enforced([name])
        if is_covered or not is_input:
            return ""
        return f"Cannot read {sidecar}. Restore it, or regenerate the file."
    asset = escape_asset_name(name)
    recorded_name = AssetName.from_id(body.asset)
    members = _get_own_namespaces(governed)
    is_own = recorded_name.member in members or "" in members
    is_same = asset == body.asset or (asset == recorded_name.path and is_own)
    if is_same and partition == body.partition:
        return ""
    problem = (
        f"According to its sidecar ({sidecar}),"
        f" this file contains {describe_asset_partition(body.asset, body.partition)}."
    )
    if is_input or is_same or not is_own:
        return f"{problem} Correct `asset`, `partition`, or `file`."

    from comity.protocol.serialization.toml_values import quote_toml_string

    # The record doesn't say whether its asset is an export. In another file, a renamed export would be unprotected.
    new_name = AssetName.from_user_input(name, recorded_name.member)
    old, new = (quote_toml_string(f"*/{each.unescaped_path}") for each in (recorded_name, new_name))
    return (
        f"{problem} If you renamed that asset, duplicate its policy entry (if it has one), and change"
        f" `pattern = {old}` to `pattern = {new}` in the copy. Then run `comity policy publish`, and delete the"
        " sidecar. Without that entry, a renamed export would be written unprotected. Only if the two assets are"
        " unrelated, correct `asset` or `file`."
    )


def find_foreign_output_causes(outputs: Iterable[str], governed: GovernedAssets | None) -> list[CodedReason]:
    """Return a `not_the_writer` cause for each output that belongs to another organization.

    Only an asset's writer may materialize it.
    """
    member = governed.member if governed is not None else ""
    return [
        CodedReason(
            "not_the_writer",
            {"asset": asset, "member": member},
            message=(
                f"{asset} belongs to another organization, and only {AssetName.from_id(asset).member} can"
                " write it. If the first segment of the name is not meant to be a domain, prefix the name"
                " with your own domain"
            ),
        )
        for asset in outputs
        if not is_own_asset(asset, governed)
    ]


def is_own_asset(asset: str, governed: GovernedAssets | None) -> bool:
    """Check whether an asset name has no member prefix, or has the prefix of this organization."""
    return not has_member_prefix(asset) or AssetName.from_id(asset).member in _get_own_namespaces(governed)


def _get_own_namespaces(governed: GovernedAssets | None) -> set[str]:
    """Return the prefixes with which the fully qualified IDs of this organization's assets begin."""
    return {governed.member, *governed.namespaces} if governed is not None else {""}


def _lowercase_patterns(governed: GovernedAssets) -> GovernedAssets:
    patterns = [pattern.lower() for pattern in governed.patterns]
    return replace(governed, patterns=patterns, observed=governed.observed.to_lowercase())

"""Finds the record that a user refers to by an asset name, a record ID, or an ID prefix."""

from __future__ import annotations

import difflib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import list_effective_heads
from comity.node.derived_state.assets import resolve_asset_id
from comity.node.derived_state.automation_credentials import get_default_environment
from comity.node.store.rows import Head
from comity.protocol.serialization.identifiers import DIGEST_BYTES
from comity.protocol.serialization.name_escaping import AssetName, parse_asset_partition

if TYPE_CHECKING:
    from comity.node.client.governance_responses import RecordMatch
ID_DIGITS_MIN: Final = 6
"""Minimum number of hex digits in an ID prefix."""
IDS_LISTED_MAX: Final = 8
"""Maximum number of records returned for one ID prefix. Two matches are enough to ask the user for more digits."""
_HEX: Final = frozenset("0123456789abcdef")
SUGGESTION_CANDIDATES_MAX: Final = 500
"""Maximum number of versions to search for a "Did you mean" suggestion."""
SUGGESTION_SIMILARITY_MIN: Final = 0.75
"""Minimum similarity, from 0 to 1, for a name to be suggested. It is high because many names share a folder prefix."""


def is_full_record_id(text: str) -> bool:
    return len(text) == 2 * DIGEST_BYTES and _HEX.issuperset(text)


def find_record_by_id_prefix(core: CoalitionCore, name: str) -> RecordMatch | None:
    """Return the record whose ID starts with `name`, or `None` if `name` is not an ID prefix or has no match.

    Raises:
        `RequestRefusedError`: `not_found` if more than one record matches.
    """
    if not _is_id_prefix(name):
        return None
    matches = list_records_by_id_prefix(core, name)
    if len(matches) > 1:
        kinds = ", ".join(sorted({record["kind"].replace("_", " ") for record in matches}))
        message = f"More than one record ID starts with {name}. Matching record kinds: {kinds}."
        raise RequestRefusedError("not_found", message, 404, "Provide more digits of the ID.")
    return matches[0] if matches else None


def list_records_by_id_prefix(core: CoalitionCore, prefix: str) -> list[RecordMatch]:
    """Return up to `IDS_LISTED_MAX` records whose IDs start with the hex digits in `prefix`.

    Raises:
        `RequestRefusedError`: `form_invalid` if `prefix` is not a valid ID prefix.
    """
    digits = 2 * DIGEST_BYTES
    if not _is_id_prefix(prefix):
        raise RequestRefusedError(
            "form_invalid", f"An ID has {digits} hex digits. Provide at least the first {ID_DIGITS_MIN}.", 422
        )
    first, last = (bytes.fromhex(prefix.ljust(digits, filler)) for filler in "0f")
    return [
        {"id": i.hex(), "kind": kind} for i, kind in core.store.list_ids_in_range(first, last, IDS_LISTED_MAX)
    ]


def list_asset_heads(core: CoalitionCore, name: str) -> list[Head]:
    """Return the latest committed version of each partition of an asset, or an empty list if it is unknown."""
    return list_effective_heads(core, resolve_asset_id(core, name), realm=get_default_environment(core))


def resolve_record_id(core: CoalitionCore, name: str, partition: str | None = None) -> bytes:
    """Resolve an asset name, a record ID, or an ID prefix to a full record ID.

    An asset name resolves to the materialization record of the asset's latest committed version.

    Args:
        name: An ID, an ID prefix, or an asset name with an optional partition, as in `orders@2026-12-01`.
        partition: The partition of the asset, or `None` if the asset has only one.

    Raises:
        `RequestRefusedError`: `not_found` if nothing matches, or `partition_missing` if the asset has several
            partitions and none was specified.
    """
    if partition is None:
        name, partition = parse_asset_partition(name)
    heads = list_asset_heads(core, name)
    if not heads and partition is None and "/" not in name:
        # Accept a full ID without looking it up, because another member may have a record that this node lacks.
        if is_full_record_id(name):
            return bytes.fromhex(name)
        if (record := find_record_by_id_prefix(core, name)) is not None:
            return bytes.fromhex(record["id"])
    asset = resolve_asset_id(core, name)
    matches = [head for head in heads if partition in (None, head.partition)]
    if len(matches) == 1:
        return matches[0].actuation
    if matches:
        message = f"{asset} has {len(heads)} partitions on this node: {format_partition_list(heads)}"
        raise RequestRefusedError("partition_missing", message, 409, "Choose one with --partition KEY.")
    if heads:
        message = f"This node has no record of partition {partition!r} of {asset}."
        hint = f"Known partitions: {format_partition_list(heads)}"
        if not any(head.partition for head in heads):
            hint = "The asset is not partitioned, so omit the partition."
        raise RequestRefusedError("not_found", message, 404, hint)
    raise RequestRefusedError(
        "not_found",
        f"This node has no materialization record for {asset}.",
        404,
        _format_not_found_hint(core, name, asset),
    )


def format_partition_list(heads: Sequence[Head]) -> str:
    """Format the partition keys of the given versions for use in a message."""
    return format_truncated_list(
        [repr(head.partition) if head.partition else "unpartitioned data" for head in heads]
    )


def _is_id_prefix(text: str) -> bool:
    return ID_DIGITS_MIN <= len(text) <= 2 * DIGEST_BYTES and _HEX.issuperset(text)


def _format_not_found_hint(core: CoalitionCore, name: str, asset: str) -> str:
    asset_name = AssetName.from_id(asset)
    heads = core.store.list_domain_heads(asset_name.member, core.coalition, limit=SUGGESTION_CANDIDATES_MAX)
    paths = {AssetName.from_id(head.asset).path for head in heads}
    if close_matches := difflib.get_close_matches(
        asset_name.path, sorted(paths), n=1, cutoff=SUGGESTION_SIMILARITY_MIN
    ):
        return f"Did you mean {asset_name.member}/{close_matches[0]}?"
    if core.record_set.epoch.find_asset_writer(name) is None:
        id_hint = "No record ID on this node starts with these digits. " if _is_id_prefix(name) else ""
        return (
            f"{id_hint}The asset was never materialized by a governed step, or it belongs to a partner. For a"
            " partner's asset, include the member's domain, as in clinic-north.example/released."
        )
    if core.record_set.epoch.find_asset_writer(asset) == core.identity.member:
        return "The asset was never materialized by a governed step."
    return (
        "Only the nodes that wrote or read the asset have its records. Look it up on one of those nodes, or"
        " run a step that reads it on this node."
    )

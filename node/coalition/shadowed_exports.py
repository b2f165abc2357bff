"""Finds export patterns that earlier policy entries shadow, for `publish`, `lint`, and `review`."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.warnings import FileWarning, build_key_warning
from comity.node.derived_state.export_entries import EXCEPTION, is_export_entry
from comity.protocol.serialization.identifiers import (
    are_patterns_overlapping,
    is_pattern_within,
    matches_pattern,
)
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names

if TYPE_CHECKING:
    from comity.node.coalition.governance_files import PolicySource
    from comity.protocol.bodies.governance import AssetRule


def _can_shadow(entry: AssetRule) -> bool:
    return not is_export_entry(entry) and entry.data_class != EXCEPTION


def find_shadowed_exports(source: PolicySource, assets: Collection[str] = ()) -> Iterator[FileWarning]:
    """Yield a warning for each export entry in a policy that is shadowed by an earlier, non-export entry.

    The first matching entry wins, so the shadowed assets are not protected as exports. An earlier entry with the data
    class `internal/exception` is deliberate, and causes no warning.

    Args:
        assets: the IDs of known assets. The warning lists those that are shadowed, in addition to the earlier entry's
            pattern.
    """
    policy = source.policy
    earlier = list[str]()
    for position, entry in enumerate(policy.assets):
        if not is_export_entry(entry):
            is_covered = any(
                is_pattern_within(entry.pattern, other.pattern) for other in policy.assets[:position]
            )
            if _can_shadow(entry) and not is_covered:
                earlier.append(entry.pattern)
            continue
        shadowing = [pattern for pattern in earlier if are_patterns_overlapping(pattern, entry.pattern)]
        matched = [asset for asset in assets if matches_pattern(entry.pattern, asset)] if shadowing else []
        shadowed = [asset for asset in matched if (first := policy.find_entry(asset)) and _can_shadow(first)]
        # The `pattern_behind` warning already reports an entry that never applies, but it doesn't list any assets.
        shadowed += (pattern for pattern in shadowing if not is_pattern_within(entry.pattern, pattern))
        if names := sorted({AssetName.from_id(name).unescaped_path for name in shadowed}):
            yield build_key_warning(
                source.lines.document,
                ("assets", position, "pattern"),
                "export_shadowed",
                f"earlier entries shadow {unescape_asset_names(entry.pattern)}, so these assets are not protected as"
                f" exports: {', '.join(names)}",
                f'if they are exports, remove the earlier entries or set their data_class to "{OUTGOING}"; if they are'
                f' deliberately internal, set it to "{EXCEPTION}"',
            )

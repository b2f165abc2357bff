"""Formats the `comity share` commands that messages suggest."""

from __future__ import annotations

import shlex
from collections.abc import Iterable

from comity.protocol.serialization.name_escaping import AssetName, quote_asset_for_shell


def format_share_command(asset: str, partitions: Iterable[str] = (), *, stop: bool = False) -> str:
    """Return a shell command that starts or stops sharing the asset with the given ID, or some of its partitions."""
    path = AssetName.from_id(asset).unescaped_path
    # Without its domain, such a name could be mistaken for an option or for a partner's asset.
    is_ambiguous = path.startswith("-") or "." in path.partition("/")[0]
    options = (f"--partition{'=' if key.startswith('-') else ' '}{shlex.quote(key)}" for key in partitions)
    name = quote_asset_for_shell(asset if is_ambiguous else path)
    return " ".join(["comity share", name, *(["--stop"] if stop else []), *options])

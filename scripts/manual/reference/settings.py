"""Generates the reference for the keys of `node.toml` from `comity.node.node_dir.config`."""

from __future__ import annotations

from itertools import groupby

from comity.node.node_dir.config import PEERS_MAX, Setting, iter_settings
from manual.markdown import format_table

_INTRODUCTION = """\
# Settings

A node reads its settings from the `node.toml` file in its [node directory](../node-reference.md#the-node-directory).
After you edit the file, validate it with `comity config check` and restart the node.

Unknown keys cause an error. Relative paths are resolved from the node directory. To disable an optional feature, set
its key to an empty string."""


def page() -> str:
    """Render the settings reference page as Markdown."""
    parts = [_INTRODUCTION]
    for name, keys in groupby(iter_settings(), lambda setting: setting.table):
        parts += [f"## `[{name}]`" if name else "## Top level"]
        parts += [format_table(("Key", "Type", "Default", "Description"), map(_build_setting_row, keys))]
    return "\n\n".join([*parts, f"The `[peers]` table can list at most {PEERS_MAX} nodes."])


def _build_setting_row(setting: Setting) -> tuple[str, ...]:
    default = "required" if setting.is_required else f"`{setting.default}`" if setting.default else "not set"
    example = f" Example: `{setting.example}`." if setting.example else ""
    return f"`{setting.key}`", setting.allowed_values, default, setting.description + example

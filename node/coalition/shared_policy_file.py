"""Creates or updates a member's local copy of a shared `policy.toml`, so that it matches the active policy.

Members exchange compiled policies, not source files. A new member therefore has no policy file, and an existing
member's file becomes outdated when a partner changes a column list, such as `keep`.

Where it is enough to add entries and column lists, this module edits the existing file or the invitation's template,
which preserves comments. Otherwise, it derives new files from the signed policy.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.decompiled_policy import decompile_policy
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.governance_files import PolicySource, read_policy
from comity.node.coalition.initial_policy import TAXONOMY_FILE, generate_shared_policy_files
from comity.node.coalition.policy_edits import PolicyEditor
from comity.protocol.bodies.governance import AssetRule, Export, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import unescape_asset_names, unescape_column_name


def is_safe_folder_name(coalition: str) -> bool:
    """Check whether a coalition's name, which a partner may have chosen, is safe to use as a folder name."""
    return re.fullmatch(r"\w[\w .-]*", coalition) is not None


def regenerate_policy_files(path: Path, coalition_file: CoalitionFile) -> dict[Path, str]:
    """Regenerate a missing or outdated policy file from the active policy, and return the new texts by path.

    The result is empty if the file already matches the active policy, or if the file has local edits.

    Raises:
        `ConfigError`: if no regenerated file compiles to the active policy.
    """
    active_policies = get_epoch_policies(coalition_file, coalition_file.epochs[-1])
    source = read_policy(path) if path.exists() else None
    if source and not _is_from_earlier_epoch(source, coalition_file):
        return {}
    name = source.name if source else "main"
    if name not in active_policies:
        name = next(iter(active_policies), name)
    if name in active_policies and (texts := build_policy_files(path, name, active_policies[name], source)):
        return texts
    raise ConfigError(
        f"{path} is {'out of date' if source else 'missing'}, and Comity can't regenerate it from the active policy"
        f" of {coalition_file.name}. Ask the member that published the policy for its {path.name} and the files that"
        f" it references, such as {path.stem}.cedar. Put them in {path.parent}, and then run this command again."
    )


def build_policy_files(path: Path, name: str, policy: Policy, source: PolicySource | None) -> dict[Path, str]:
    """Return files that compile to `policy`, or an empty mapping. `source` is the outdated file, if there is one.

    An exact result is preferred to one that differs in line numbers or in the order of listed columns.
    """
    previous = source.lines.document.values if source else {}
    builders = (
        partial(_edit_policy_files, path, policy, source),
        partial(decompile_policy, path, name, policy, previous, lists_plain=False),
        partial(decompile_policy, path, name, policy, previous, lists_plain=True),
    )
    equivalent: dict[Path, str] = {}
    for build in builders:
        with suppress(ConfigError):
            texts = build()
            result = read_policy(path, texts)
            if result.name == name and result.policy.is_same_as(policy):
                return texts
            if result.name == name and compiles_to_policy(result, policy):
                equivalent = equivalent or texts
    return equivalent


def _edit_policy_files(path: Path, policy: Policy, source: PolicySource | None) -> dict[Path, str]:
    if source:
        texts = {source.rules_path: source.lines.source_rules, path: source.lines.document.text}
    else:
        texts = _build_initial_policy_files(path, policy)
    return texts | {path: _apply_column_lists(read_policy(path, texts), policy)}


def compiles_to_policy(source: PolicySource, policy: Policy) -> bool:
    """Check whether a policy file compiles to `policy`, ignoring line numbers and the order of listed columns."""

    def normalize_policy(body: Policy) -> Policy:
        sentences = {
            rule: text for rule, text in body.sentences.items() if rule not in source.lines.sentences
        }
        return replace(body, sentences=sentences, assets=tuple(map(_with_sorted_lists, body.assets)))

    return normalize_policy(source.policy).is_same_as(normalize_policy(policy))


def _with_sorted_lists(entry: AssetRule) -> AssetRule:
    if entry.export is None:
        return entry
    columns = tuple(sorted(entry.export.columns))
    withheld = tuple(sorted(entry.export.withheld))
    return replace(entry, export=replace(entry.export, columns=columns, withheld=withheld))


def _is_from_earlier_epoch(source: PolicySource, coalition_file: CoalitionFile) -> bool:
    """Check whether a policy file matches a policy of an earlier epoch but none of the active policies."""
    *earlier, newest = (
        any(
            compiles_to_policy(source, policy)
            for policy in get_epoch_policies(coalition_file, epoch).values()
        )
        for epoch in coalition_file.epochs
    )
    return any(earlier) and not newest


def _build_initial_policy_files(path: Path, policy: Policy) -> dict[Path, str]:
    patterns = (unescape_asset_names(entry.pattern) for entry in policy.assets)
    purpose = next((purpose.name for purpose in policy.purposes), "")
    files = generate_shared_policy_files(path.parent.name, patterns, purpose, is_closed=bool(policy.closed))
    return {path.with_name(name): text for name, text in files.items() if name != TAXONOMY_FILE}


def _apply_column_lists(source: PolicySource, policy: Policy) -> str:
    editor = PolicyEditor(source.lines.document)
    for data_class in set(policy.closed).difference(source.policy.closed):
        editor.close_data_class(data_class)
    for position, entry in enumerate(policy.assets):
        editor.ensure_entry_at(position, entry.pattern, entry.data_class)
        if entry.export and (settings := _build_export_settings(entry.export)):
            editor.add_entry_columns(position, settings)
    return editor.document.text


def _build_export_settings(export: Export) -> dict[str, list[str]]:
    settings = {
        "keep": [name for name in export.columns if name not in (*export.replaced, *export.personal)],
        "mask": export.replaced,
        "keep_personal": export.personal,
        "plain": export.plain,
        "withhold": export.withheld,
    }
    return {key: list(map(unescape_column_name, names)) for key, names in settings.items() if names}

"""Compiles the policy settings `closed`, `keep`, `keep_personal`, `plain`, and `withhold` into export definitions.

An export definition is the part of a published policy entry that specifies which columns may be exported. These
settings generate no Cedar rules. Nodes apply them directly when they evaluate an intent (see
`attestation/policy/exports.py`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from comity.attestation.policy.lint import collect_names_in_rules
from comity.attestation.policy.releases import is_class_within
from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.policy_file_keys import AssetEntry, PolicyFile
from comity.node.coalition.protections import AssetProtections, build_example_asset_ids
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Export
from comity.protocol.decision_inputs.column_classes import PERSONAL, PLAIN, WILDCARD, fold_case
from comity.protocol.limits import COLUMNS_MAX
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.toml_document import TomlDocument

CLASS_PREFIX: Final = "class:"
_TRANSFORM_SETTINGS: Final = ("mask", "pseudonymize", "generalize")
_CONFLICTING_SETTINGS: Final = (
    ("keep_personal", ("plain", "withhold", "drop", *_TRANSFORM_SETTINGS)),
    ("withhold", ("keep", *_TRANSFORM_SETTINGS)),
    ("drop", ("keep",)),
)
"""Each setting, with the other settings that must not list the same column."""


def has_allowlist(entry: AssetRule) -> bool:
    """Check whether a policy entry restricts its assets to an allowlist of columns."""
    return entry.export is not None and not entry.export.any_column


def compile_exports(
    document: TomlDocument, policy_file: PolicyFile, assets: Sequence[AssetRule], rules: str
) -> tuple[AssetRule, ...]:
    """Add an export definition, which specifies the columns that may be exported, to a policy's entries.

    An entry gets a definition if it has a `keep` allowlist or if its data class is closed. Other entries are returned
    unchanged.

    Raises:
        `ConfigError`: if settings contradict each other or would have no effect.
    """
    classes = {PERSONAL, *collect_names_in_rules(rules, "column class")}
    compiled: list[AssetRule] = []
    for position, (written, asset) in enumerate(zip(policy_file.assets, assets, strict=True)):
        is_closed = any(is_class_within(written.data_class, name) for name in policy_file.closed)
        # Only an export definition can exempt a column from the PII scan. This one allows every column, as before.
        is_open = written.keep is None and not is_closed and is_class_within(written.data_class, OUTGOING)
        entry = replace(written, keep=(WILDCARD,)) if is_open and written.plain else written
        _require_effective_settings(document, position, entry)
        _require_consistent_settings(document, position, entry)
        if entry.keep is None and not is_closed:
            compiled.append(asset)
            continue
        export = _build_export(entry, _find_overridable_drop_rules(rules, asset, classes))
        if len(export.columns) > COLUMNS_MAX:
            raise document.build_error(
                ("assets", position, "keep"), f"an export can have at most {COLUMNS_MAX} columns"
            )
        compiled.append(_mark_columns_personal(replace(asset, export=export), export.personal))
    return tuple(compiled)


def _require_effective_settings(document: TomlDocument, position: int, entry: AssetEntry) -> None:
    for setting in ("keep_personal", "plain"):
        if getattr(entry, setting) and entry.keep is None:
            raise document.build_error(
                ("assets", position, setting), "this setting requires `keep` in the same entry"
            )
    is_open = entry.keep == (WILDCARD,)
    if is_open and entry.keep_personal:
        text = (
            "personal columns can only be exported with an explicit allowlist. List the columns in `keep`"
            ' instead of using "*".'
        )
        raise document.build_error(("assets", position, "keep_personal"), text)
    for setting in ("keep_personal", "plain", *(() if is_open else ("keep",))):
        for name in getattr(entry, setting) or ():
            if name.startswith((WILDCARD, CLASS_PREFIX)):
                text = (
                    f'{name!r:.80} is not a column name. List each column by name, or use keep = ["*"] on'
                    " its own."
                )
                raise document.build_error(("assets", position, setting), text)
    if is_open and entry.withhold:
        text = (
            'keep = ["*"] would still export these columns. List the allowed columns in `keep`, or move'
            " these columns to `drop`."
        )
        raise document.build_error(("assets", position, "withhold"), text)


def _require_consistent_settings(document: TomlDocument, position: int, entry: AssetEntry) -> None:
    for setting, others in _CONFLICTING_SETTINGS:
        names = {fold_case(name) for name in getattr(entry, setting)}
        for other in others:
            for name in getattr(entry, other) or ():
                if fold_case(name) in names:
                    text = f"{name!r:.80} is also listed in `{other}`. Remove it from one of the two."
                    raise document.build_error(("assets", position, setting), text)


def _build_export(entry: AssetEntry, lifts: tuple[str, ...]) -> Export:
    if entry.keep is None:
        return Export(any_column=False, lifts=lifts, withheld=_dedupe_column_names(entry.withhold))
    transformed = [name for setting in _TRANSFORM_SETTINGS for name in getattr(entry, setting)]
    replaced = _dedupe_column_names(name for name in transformed if not name.startswith(CLASS_PREFIX))
    classes = {name.removeprefix(CLASS_PREFIX) for name in transformed if name.startswith(CLASS_PREFIX)}
    plain_columns = (name for name in entry.column_classes.get(PLAIN, ()) if not name.startswith(WILDCARD))
    is_open = entry.keep == (WILDCARD,)
    allowlist = (
        *entry.keep,
        *entry.keep_personal,
        *(name for name in transformed if not name.startswith(CLASS_PREFIX)),
    )
    return Export(
        any_column=is_open,
        columns=() if is_open else _dedupe_column_names(allowlist),
        plain=_dedupe_column_names((*entry.plain, *plain_columns)),
        personal=_dedupe_column_names(entry.keep_personal),
        replaced=replaced,
        replaced_classes=() if is_open else tuple(sorted(classes)),
        lifts=lifts,
        withheld=_dedupe_column_names(entry.withhold),
    )


def _dedupe_column_names(names: Iterable[str]) -> tuple[str, ...]:
    """Normalize column names to the spelling used in records, and remove case-insensitive duplicates."""
    first: dict[str, str] = {}
    for name in map(escape_column_name, names):
        first.setdefault(fold_case(name), name)
    return tuple(first.values())


def _find_overridable_drop_rules(rules: str, entry: AssetRule, classes: set[str]) -> tuple[str, ...]:
    """Return the IDs of the Cedar rules that are overridden by a policy entry's export settings, such as `keep`.

    A rule is overridden if it unconditionally drops a class of columns from the entry's assets. A rule that drops
    columns only in some cases is never overridden.
    """
    effects = AssetProtections.from_rules(rules, entry, build_example_asset_ids(entry.pattern)[0], classes)
    dropping = {rule for name in effects.dropped for rule in effects.rules_by_class[name]}
    return tuple(sorted(dropping.difference(effects.conditional.values(), effects.rules_by_class[""])))


def _mark_columns_personal(entry: AssetRule, names: Sequence[str]) -> AssetRule:
    """Return a copy of a policy entry in which the given columns have the class `personal`.

    This overrides any class, such as `plain`, that the entry's `columns` list assigns to them.
    """
    personal = set(map(fold_case, names))
    columns = (
        ColumnClass(column.name, PERSONAL) if fold_case(column.name) in personal else column
        for column in entry.columns
    )
    column_classes = (*entry.column_classes, *(ColumnClass(name, PERSONAL) for name in names))
    return replace(entry, columns=tuple(columns), column_classes=tuple(dict.fromkeys(column_classes)))

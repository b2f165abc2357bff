"""Reads and validates `policy.toml`, `taxonomy.toml`, and any Cedar rules file that a policy references.

Each policy or taxonomy becomes a record body with its own salt. An epoch references it by digest.
"""

from __future__ import annotations

import base64
import calendar
import secrets
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.bundles.roots import parse_roots
from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.nesting_guard import LintProblem
from comity.node.client.governance_schemas import DraftPolicies
from comity.node.coalition.entry_settings import (
    STANDARD_SENTENCES,
    CompiledSettings,
    build_default_rules,
    compile_entry_settings,
)
from comity.node.coalition.export_settings import compile_exports
from comity.node.coalition.list_entry_settings import require_settings_on_lists
from comity.node.coalition.policy_file_keys import (
    EXPECTED_VALUE_HINTS,
    POLICY_EXPECTED_VALUE_HINTS,
    ColumnsByClass,
    PolicyFile,
    PurposeEntry,
    RecognitionEntry,
    ReleaseEntry,
    TaxonomyFile,
)
from comity.node.coalition.policy_templates import TAXONOMY_TEMPLATE
from comity.node.coalition.table_terms import list_missing_pooling_entries, parse_pooled_tables
from comity.node.coalition.warnings import FileWarning, collect_lint_warnings
from comity.node.derived_state.export_entries import is_export_entry
from comity.node.node_dir.private_files import read_file, read_toml
from comity.protocol.bodies.governance import (
    AssetRule,
    AuthorityClass,
    ColumnClass,
    Epoch,
    Policy,
    Purpose,
    Recognition,
    Release,
    Taxonomy,
)
from comity.protocol.decision_inputs.column_classes import PLAIN, WILDCARD, WORDS_MAX, split_into_words
from comity.protocol.decision_inputs.execution_modes import sort_modes_by_impact
from comity.protocol.errors import ConfigError
from comity.protocol.limits import (
    ROOTS_BYTES_MAX,
    SALT_BYTES,
    STRING_BYTES_MAX,
)
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import CanonicalStruct, encode
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import (
    AssetPattern,
    Code,
    matches_type,
)
from comity.protocol.serialization.name_escaping import escape_asset_pattern, escape_column_name
from comity.protocol.serialization.text_decoding import decode_text
from comity.protocol.serialization.toml_document import (
    POLICY,
    TAXONOMY,
    KeyPath,
    TomlDocument,
    parse_toml,
)

FILE_BYTES_MAX: Final = 1_048_576
"""The maximum file size, which equals that of a record body and fits a thousand assets with their columns."""


@dataclass(frozen=True, slots=True)
class NamedPolicy:
    """A policy and the name under which its record is published."""

    name: str
    policy: Policy


@dataclass(frozen=True, slots=True)
class PolicySource(NamedPolicy):
    """A policy that was read from its files.

    The policy gets a new random salt each time it is read. `rules_path` is the path of its Cedar file.
    """

    rules_path: Path
    lines: CompiledSettings

    def lint_rules(
        self, taxonomy: Taxonomy | None = None, epoch: Epoch | None = None, others: Iterable[Policy] = ()
    ) -> tuple[LintProblem, ...]:
        """Return the errors and warnings in the policy's Cedar rules, ordered by their position in `rules_path`.

        Args:
            taxonomy: the taxonomy that applies to the policy, if it is known.
            epoch: the epoch that the policy belongs to, if it is known.
            others: the other policies of that epoch.
        """
        if "rules" not in self.lines.document.values:
            return ()
        return lint_rules(
            self.lines.source_rules, PolicyNames.from_policy(self.policy, taxonomy, epoch, others)
        )

    def require_valid_rules(self) -> None:
        """Raise `ConfigError`, listing the file and every error, if the policy's Cedar rules don't compile."""
        errors = [p for p in self.lint_rules() if p.severity == "error"]
        if errors:
            details = "; ".join(f"{self.rules_path}:{p.line}:{p.column}: {p.message}" for p in errors)
            raise ConfigError(f"The rules don't compile (run `comity policy lint` for details): {details}")


def read_policies(paths: Iterable[Path]) -> list[PolicySource]:
    """Read the policy files at `paths` and check that their rules compile.

    Raises:
        `ConfigError`: if `paths` is empty, a policy is malformed, or a policy's rules don't compile.
    """
    sources = [read_policy(path) for path in paths]
    if not sources:
        raise ConfigError(
            "A coalition needs at least one policy. Pass one with --policy FILE. To generate a starter"
            " policy, run `comity policy template`."
        )
    for source in sources:
        source.require_valid_rules()
    return sources


def read_draft_policies(policies: Sequence[Path], taxonomy: Path | None) -> DraftPolicies:
    """Read draft policy and taxonomy files, and encode them for a request that asks the node to test them.

    Raises:
        `ConfigError`: for the same reasons as `read_policies` and `read_taxonomy`.
    """
    return encode_draft_policies(
        read_policies(policies), read_taxonomy(taxonomy) if taxonomy is not None else None
    )


def encode_draft_policies(policies: Iterable[NamedPolicy], taxonomy: Taxonomy | None) -> DraftPolicies:
    def encode_base64(body: CanonicalStruct) -> str:
        return base64.b64encode(encode(body)).decode()

    return DraftPolicies(
        [encode_base64(named_policy.policy) for named_policy in policies],
        encode_base64(taxonomy) if taxonomy is not None else "",
    )


def lint_policies(
    sources: Sequence[PolicySource], taxonomy: Taxonomy | None, draft: SignedRecord | None
) -> list[FileWarning]:
    """Return the warnings about a draft epoch's policies, each with its location, as `comity policy lint` does."""
    epoch = decode_body(draft, Epoch) if draft is not None else None
    warnings: list[FileWarning] = []
    for source in sources:
        others = [other.policy for other in sources if other is not source]
        warnings += collect_lint_warnings(str(source.rules_path), source.lint_rules(taxonomy, epoch, others))
    return warnings


def read_taxonomy(path: Path | None) -> Taxonomy:
    """Read the taxonomy file at `path`, or return the default template's taxonomy if `path` is `None`.

    Raises:
        `ConfigError`: if the file is invalid. The message includes the file, line, key, and allowed values.
    """
    document = (
        read_toml(path, FILE_BYTES_MAX) if path else parse_toml(TAXONOMY_TEMPLATE, FILE_BYTES_MAX, "taxonomy")
    )
    document.require_kind(TAXONOMY)
    parsed_file = document.convert(TaxonomyFile, EXPECTED_VALUE_HINTS)
    names = [entry.name for entry in parsed_file.classes]
    for index, entry in enumerate(parsed_file.classes):
        if names.index(entry.name) != index:
            raise document.build_error(("classes", index, "name"), f"{entry.name} is defined more than once")
        if entry.within is not None and entry.within not in names:
            raise document.build_unknown_value_error(
                ("classes", index, "within"), "class", entry.within, names
            )
    classes = tuple(AuthorityClass(**msgspec.structs.asdict(entry)) for entry in parsed_file.classes)
    return Taxonomy(salt=secrets.token_bytes(SALT_BYTES), classes=classes)


def _read_content(path: Path, bytes_max: int, texts: Mapping[Path, str] | None) -> bytes:
    if texts is None:
        return read_file(path, bytes_max)[0]
    if path not in texts:
        raise ConfigError(f"{path}: the file is missing, unreadable, too large, or not valid UTF-8")
    if len(data := texts[path].encode()) > bytes_max:
        raise ConfigError(f"{path}: the file exceeds the size limit of {bytes_max} bytes")
    return data


def _require_no_cedar(document: TomlDocument, path: Path, texts: Mapping[Path, str] | None) -> None:
    if path.exists() if texts is None else path in texts:
        problem = (
            f'this key is missing, so {path.name} would be ignored. Add rules = "{path.name}", or delete'
            " that file."
        )
        raise document.build_error(("rules",), problem)


def read_policy(path: Path, texts: Mapping[Path, str] | None = None) -> PolicySource:
    """Read a policy file and its rules. If `texts` is set, read all files from that mapping instead of the disk.

    Raises:
        `ConfigError`: if the file is invalid. The message includes the file, line, key, and allowed values. Rules that
            don't compile are reported by `PolicySource.lint_rules` instead.
    """
    if path.suffix == ".cedar":
        raise ConfigError(
            f"{path} contains only Cedar rules. Pass the TOML policy file that references it instead."
        )
    document = parse_toml(_read_content(path, FILE_BYTES_MAX, texts), FILE_BYTES_MAX, str(path))
    document.require_kind(POLICY)
    parsed_file = document.convert(PolicyFile, EXPECTED_VALUE_HINTS | POLICY_EXPECTED_VALUE_HINTS)
    shared = _compile_shared_classes(document, parsed_file)
    assets = tuple(
        AssetRule(
            pattern=_normalize_pattern(document, position, e.pattern),
            data_class=e.data_class,
            columns=e.list_classified_columns(),
            rows_by=e.rows_by,
            subject=e.subject,
            declared_recipient=e.declared_recipient.strip(),
            unbound=e.unbound is True,
            bound=e.unbound is False,
            column_classes=(*shared, *_compile_column_classes(document, position, parsed_file)),
        )
        for position, e in enumerate(parsed_file.assets)
    )
    if not parsed_file.rules:
        _require_no_cedar(document, path.parent / f"{path.stem}.cedar", texts)
    rules_path = path.parent / parsed_file.rules if parsed_file.rules else path
    cedar_rules = read_rules(rules_path, texts) if parsed_file.rules else build_default_rules(assets)
    assets = compile_exports(document, parsed_file, assets, cedar_rules)
    _validate_declared_recipients(document, assets)
    lines = compile_entry_settings(document, parsed_file.assets, assets, cedar_rules)
    rules = cedar_rules + lines.rules
    standard = {
        rule: text
        for rule, text in STANDARD_SENTENCES.items()
        if not parsed_file.rules and rule in cedar_rules
    }
    for rule in parsed_file.sentences:
        if f'@id("{rule}")' not in rules:
            raise document.build_error(("sentences", rule), f"{rules_path} has no rule with this @id")
    _validate_release_approvals(document, parsed_file)
    tables = parse_pooled_tables(document, parsed_file.tables)
    purpose = "research" if tables and not assets else "operations"
    policy = Policy(
        salt=secrets.token_bytes(SALT_BYTES),
        language="cedar-4",
        rules=rules,
        assets=(
            *(_remove_shared_classes(entry, shared) for entry in lines.assets),
            *list_missing_pooling_entries(tables, assets),
        ),
        closed=tuple(sorted(set(parsed_file.closed))),
        column_classes=shared,
        purposes=_build_purposes(parsed_file, purpose),
        observers=tuple(sorted(set(parsed_file.observers))),
        weight_min=parsed_file.weight_min,
        observation_weight=parsed_file.observation_weight,
        sentences=dict(sorted((standard | lines.sentences | parsed_file.sentences).items())),
        releases=tuple(map(_build_release, parsed_file.releases)),
        sealed=tuple(sorted(set(parsed_file.sealed))),
        recognises=_read_recognitions(document, path.parent, parsed_file.recognises, texts),
        tables=tables,
        critical=tuple(
            name for name, is_used in _detect_critical_fields(parsed_file, assets, shared).items() if is_used
        ),
    )
    lines.lint_generated_rules(policy)
    require_settings_on_lists(document, parsed_file.assets, policy)
    return PolicySource(parsed_file.name, policy, rules_path, lines)


def _validate_declared_recipients(document: TomlDocument, entries: Sequence[AssetRule]) -> None:
    for position, entry in enumerate(entries):
        if entry.declared_recipient and not is_export_entry(entry):
            problem = 'only an export can have a recipient. Set data_class = "outgoing", or remove this key.'
            raise document.build_error(("assets", position, "declared_recipient"), problem)


def _build_purposes(parsed_file: PolicyFile, default_purpose: str) -> tuple[Purpose, ...]:
    return tuple(
        Purpose(
            name=e.name,
            columns=tuple(map(escape_column_name, e.columns)),
            ways=sort_modes_by_impact(e.ways),
        )
        for e in parsed_file.purposes or ([] if parsed_file.rules else [PurposeEntry(default_purpose)])
    )


def _build_release(entry: ReleaseEntry) -> Release:
    return Release(
        data_class=entry.data_class,
        recipients=tuple(sorted(set(entry.recipients))),
        approvals=tuple(sorted(set(entry.approvals))),
        each_version=entry.each_version,
        critical=("each_version",) if entry.each_version else (),
        approvers=tuple(sorted(set(entry.approvers))),
    )


def _detect_critical_fields(
    parsed_file: PolicyFile, assets: Iterable[AssetRule], shared: Sequence[ColumnClass]
) -> dict[str, object]:
    """Detect whether a policy uses fields that older Comity versions don't support.

    The result has one key for each such field. The value is truthy if the policy uses the field.
    """
    return {
        "closed": parsed_file.closed or any(entry.export for entry in assets),
        "column_classes": shared,
        "recognises": parsed_file.recognises,
        "sealed": parsed_file.sealed,
        "tables": parsed_file.tables,
    }


def _remove_shared_classes(entry: AssetRule, shared: Sequence[ColumnClass]) -> AssetRule:
    """Return a policy entry without the column classes that all entries have in common (`shared`).

    The published policy lists those classes once, instead of repeating them in each entry.
    """
    common = set(shared)
    own = tuple(column for column in entry.column_classes if column not in common)
    return msgspec.structs.replace(entry, column_classes=own)


def _validate_release_approvals(document: TomlDocument, parsed_file: PolicyFile) -> None:
    for index, entry in enumerate(parsed_file.releases):
        if entry.each_version and not entry.approvals:
            problem = (
                "`each_version` requires `approvals`. List the authority class that must approve each"
                " version."
            )
            raise document.build_error(("releases", index, "each_version"), problem)
        if entry.each_version and entry.approvers:
            problem = "With `each_version`, only the writer's own people can approve. Remove `approvers`."
            raise document.build_error(("releases", index, "approvers"), problem)


def _read_recognitions(
    document: TomlDocument,
    folder: Path,
    entries: Sequence[RecognitionEntry],
    texts: Mapping[Path, str] | None,
) -> tuple[Recognition, ...]:
    """Read which other coalitions a policy accepts vouchers from.

    Each coalition is specified by a `[[recognises]]` entry and the roots file that the entry refers to.

    Raises:
        `ConfigError`: if a roots file cannot be read, two entries are for the same coalition, or an entry's `until`
            date is before 1970.
    """
    by_coalition: dict[bytes, Recognition] = {}
    for index, entry in enumerate(entries):
        key = ("recognises", index)
        path = folder / entry.roots
        try:
            roots = parse_roots(_read_content(path, ROOTS_BYTES_MAX, texts), str(path))
        except ConfigError as exc:
            raise document.build_error((*key, "roots"), str(exc)) from exc
        if roots.coalition in by_coalition:
            raise document.build_error(
                (*key, "roots"),
                f"an earlier entry already recognizes {roots.name}. List each recognized coalition only"
                " once.",
            )
        expiry = calendar.timegm(entry.until.timetuple()) if entry.until else 0
        if entry.until and expiry <= 0:
            raise document.build_error(
                (*key, "until"), "this date is too far in the past. Remove the entry instead."
            )
        classes = dict(sorted(entry.classes.items()))
        by_coalition[roots.coalition] = Recognition(
            **msgspec.structs.asdict(roots), tier=entry.tier, classes=classes, not_after=expiry
        )
    return tuple(by_coalition.values())


def _compile_column_classes(
    document: TomlDocument, position: int, parsed_file: PolicyFile
) -> tuple[ColumnClass, ...]:
    """Return the column classes for one policy entry.

    The result combines two sources: the entry's own `column_classes`, and the policy's `[column_classes.DATA_CLASS]`
    tables for the entry's data class. Columns that the entry lists as `plain` (not protected) get no other class.

    Raises:
        `ConfigError`: if a listed column name would not work as intended, for example because it is an invalid
            wildcard.
    """
    entry = parsed_file.assets[position]
    entry_key = ("assets", position, "column_classes")
    tables: list[tuple[tuple[str | int, ...], ColumnsByClass]] = [
        (("column_classes", name), table)
        for name, table in parsed_file.column_classes.items()
        if isinstance(table, dict) and f"{entry.data_class}/".startswith(f"{name}/")
    ]
    plain = (*entry.column_classes.get(PLAIN, ()), *entry.plain)
    classified: dict[ColumnClass, None] = {}
    for location, table in (*tables, (entry_key, entry.column_classes)):
        for kind, name in ((kind, name) for kind, names in table.items() for name in names):
            _validate_column_class_entry(document, (*location, kind), name)
            if name not in plain:
                classified[ColumnClass(escape_column_name(name), kind)] = None
    # A column listed as plain gets no class from a wildcard, and steps don't treat it as a copy of a classified column.
    exempt = (ColumnClass(escape_column_name(name), PLAIN) for name in plain if not name.startswith(WILDCARD))
    return (*classified, *dict.fromkeys(exempt))


def _compile_shared_classes(document: TomlDocument, parsed_file: PolicyFile) -> tuple[ColumnClass, ...]:
    """Return the column classes listed directly under `[column_classes]`, which apply to all of a policy's entries.

    Raises:
        `ConfigError`: if a class name or a listed column name is invalid.
    """
    classified: dict[ColumnClass, None] = {}
    for kind, names in parsed_file.column_classes.items():
        if isinstance(names, dict):
            continue
        for name in names:
            if not matches_type(kind, Code):
                raise document.build_error(
                    ("column_classes", kind),
                    f"invalid class name; expected {EXPECTED_VALUE_HINTS['column_class']}",
                )
            _validate_column_class_entry(document, ("column_classes", kind), name)
            classified[ColumnClass(escape_column_name(name), kind)] = None
    return tuple(classified)


def _validate_column_class_entry(document: TomlDocument, key: KeyPath, name: str) -> None:
    """Validate one column name or wildcard from a policy's `column_classes`.

    `key` is the TOML key path of the list that contains the name. The path's last part is the column class.
    """
    is_wildcard = name.startswith(WILDCARD)
    if WILDCARD in name[1:] or (is_wildcard and not 0 < len(split_into_words(name)) <= WORDS_MAX):
        text = (
            f"{name!r:.80} is not a valid wildcard. Use `*` followed by 1 to {WORDS_MAX} words, such as"
            " *email."
        )
        raise document.build_error(key, text)
    if key[-1] == PLAIN and key[0] != "assets":
        raise document.build_error(
            key, f"`{PLAIN}` can only be used in the `column_classes` of an [[assets]] entry"
        )


def _normalize_pattern(document: TomlDocument, position: int, text: str) -> str:
    """Convert a policy entry's asset pattern to the spelling used in records, raising `ConfigError` if invalid."""
    pattern = escape_asset_pattern(text)
    if matches_type(pattern, AssetPattern):
        return pattern
    # The user may have written an asset's path without the member prefix.
    hint = f"; did you mean */{text}?" if matches_type(f"*/{pattern}", AssetPattern) else ""
    raise document.build_error(
        ("assets", position, "pattern"), f"{text!r:.80} is not {EXPECTED_VALUE_HINTS['pattern']}{hint}"
    )


def read_rules(path: Path, texts: Mapping[Path, str] | None = None) -> str:
    """Read the text of a Cedar rules file.

    Raises:
        `ConfigError`: if the file is missing, too large, or not valid UTF-8.
    """
    return decode_text(_read_content(path, STRING_BYTES_MAX, texts), str(path))

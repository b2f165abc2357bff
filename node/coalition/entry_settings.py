"""Compiles the settings of an `[[assets]]` entry, such as `mask`, into Cedar rules and column classes."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import count, pairwise, product
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from comity.attestation.policy.lint import PolicyNames, lint_rules
from comity.attestation.policy.nesting_guard import LintProblem
from comity.attestation.policy.releases import is_class_within
from comity.attestation.policy.rules import parse_rules
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.cedar_patterns import build_entry_condition
from comity.node.coalition.export_settings import CLASS_PREFIX, has_allowlist
from comity.node.coalition.list_entry_settings import compile_list_settings
from comity.node.coalition.policy_file_keys import AssetEntry, GeneralizationSpec, GroupEntry, ListEntry
from comity.node.coalition.protections import (
    DROPPED,
    AssetProtections,
    build_example_asset_ids,
    get_column_classes,
)
from comity.node.coalition.warnings import FileWarning, build_key_warning
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Policy
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.decision_inputs.column_classes import (
    PLAIN,
    WILDCARD,
    WORDS_MAX,
    compute_column_key,
    compute_matching_keys,
    compute_policy_column_key,
    split_into_words,
)
from comity.protocol.decision_inputs.extracts import EXTRACTS, build_extract_id
from comity.protocol.decision_inputs.value_obligations import (
    COARSER,
    FIXED,
    OWN,
    PSEUDONYM,
    ROW_FILTERS,
    SHARED,
    escape_mask_text,
    expand_class_to_columns,
)
from comity.protocol.limits import NAME_BYTES_MAX
from comity.protocol.serialization.identifiers import AssetId, Code, get_member_id, matches_type
from comity.protocol.serialization.name_escaping import (
    AssetName,
    escape_asset_name,
    escape_column_for_rule,
    escape_column_name,
)
from comity.protocol.serialization.toml_document import KeyPath, TomlDocument

# Don't reword BASE_RULES, PERSONAL_RULE (including their Cedar comments), STANDARD_SENTENCES, or _VERBS. They are
# compiled into signed policies and compared exactly. See tests/node/coalition/test_signed_wording.py.
BASE_RULES: Final = """\
// Rules of the policy in policy.toml. If no permit applies, everything is refused.
@id("base") permit(principal, action == Action::"materialize", resource is Asset);
@id("base-columns") permit(principal, action == Action::"include", resource is Column);
"""
PERSONAL_RULE: Final = """\

// Drop personal columns from assets that leave the organization. policy.toml says which columns and assets these are.
// docs/rules.md of Comity has more rules. docs/masking.md says how to mask a column instead.
@id("personal-stays") @mode("restrict") @reason("personal_column")
forbid(principal, action == Action::"include", resource in DataClass::"outgoing")
when { resource.column_class == "personal" };
"""
STANDARD_SENTENCES: Final = {"personal-stays": "Personal columns stay in the organization."}
REPLACEMENT_SETTINGS: Final = {"mask": FIXED, "pseudonymize": PSEUDONYM, "generalize": COARSER}
_VERBS: Final = {
    "drop": "drops",
    "mask": "masks",
    "pseudonymize": "pseudonymizes",
    "generalize": "generalizes",
    **dict.fromkeys(("without_listed", "only_listed", "without_flagged"), "filters rows by"),
    "min_group": "removes small groups of",
    "min_count": "removes small counts in",
}
_OBLIGATIONS_PER_RULE_MAX: Final = 8
_SUPPRESSED_WARNINGS: Final = (
    "never_satisfied",
    "comparison_constant",
    "name_unpublished",
    "columns_optional",
)
"""Lint warnings that would refer to the generated rule conditions. The entry itself gets its own warnings."""
_HINTS: Final = {"persons_not_counted": 'add distinct = "COLUMN" to this setting'}
_SIZE_ERROR_MESSAGES: Final = {
    "rule_too_long": (
        "too many earlier entries with the same data class overlap this entry. Use a different data class"
        " for it."
    ),
    **dict.fromkeys(
        ("rules_many", "text_too_long"),
        "the policy has too many rules. Combine entries with patterns, or split them across two policies.",
    ),
}


def build_default_rules(assets: Sequence[AssetRule]) -> str:
    """Build the default Cedar rules for a policy that doesn't specify a Cedar file."""
    has_outgoing = any(is_class_within(entry.data_class, "outgoing") for entry in assets)
    return BASE_RULES + (PERSONAL_RULE if has_outgoing else "")


@dataclass(frozen=True, slots=True)
class EntrySetting:
    """One setting of an `[[assets]]` entry, such as `mask` or `drop`.

    `values` maps each column or class, as written in the file, to the value that the setting specifies for it.
    """

    position: int
    verb: str
    values: Mapping[str, Any]

    @property
    def key(self) -> KeyPath:
        return "assets", self.position, self.verb

    @property
    def columns(self) -> list[str]:
        return [name for name in self.values if not name.startswith(CLASS_PREFIX)]

    @property
    def classes(self) -> list[str]:
        return [name.removeprefix(CLASS_PREFIX) for name in self.values if name.startswith(CLASS_PREFIX)]


@dataclass(slots=True)
class CompiledSettings:
    """The Cedar rules and asset entries that were compiled from a policy file's settings, such as `mask`.

    Attributes:
        source_rules: the policy's handwritten or default Cedar rules.
        rules: the Cedar rules generated from the settings. The policy's full Cedar text is `source_rules` followed by
            `rules`.
        by_start_line: maps the line on which a generated rule starts, in the full Cedar text, to the setting that
            produced the rule.
        patterns: maps a generated rule's ID to the asset pattern of the `[[assets]]` entry that produced the rule.
    """

    document: TomlDocument
    source_rules: str
    assets: tuple[AssetRule, ...] = ()
    rules: str = ""
    sentences: dict[str, str] = field(default_factory=dict[str, str])
    by_start_line: dict[int, EntrySetting] = field(default_factory=dict[int, EntrySetting])
    patterns: dict[str, str] = field(default_factory=dict[str, str])
    warnings: list[FileWarning] = field(default_factory=list[FileWarning])

    def __iter__(self) -> Iterator[EntrySetting]:
        return iter({setting.key: setting for setting in self.by_start_line.values()}.values())

    def _find_setting_for_problem(self, problem: LintProblem) -> EntrySetting | None:
        applies_to_whole_policy = problem.code == "text_too_long"
        return self.by_start_line.get(
            max((at for at in self.by_start_line if applies_to_whole_policy or at <= problem.line), default=0)
        )

    def lint_generated_rules(self, policy: Policy) -> None:
        """Lint the rules that were generated from entry settings, and add any warnings to `warnings`.

        Raises:
            `ConfigError`: if the linter finds an error in a setting.
        """
        problems = list(parse_rules(policy.rules).problems if self.by_start_line else ())
        text = policy.rules.split("\n")
        entries = policy.list_entries()
        first = {setting.position: at for at, setting in reversed(self.by_start_line.items())}
        # Lint time grows with the number of (rule, entry) pairs, so lint each generated rule against only its own
        # entry.
        if not problems:
            for start, end in pairwise([*sorted(first.values()), len(text) + 1]):
                rules = "\n" * (start - 1) + "\n".join(text[start - 1 : end - 1])
                problems += _lint_entry_rules(rules, entries[self.by_start_line[start].position])
        for problem in problems:
            if (setting := self._find_setting_for_problem(problem)) is None:
                continue
            if problem.severity == "error":
                raise self.document.build_error(
                    setting.key, _SIZE_ERROR_MESSAGES.get(problem.code, problem.message)
                )
            if problem.code in _SUPPRESSED_WARNINGS:
                continue
            hint = _HINTS.get(problem.code, problem.hint)
            warning = build_key_warning(self.document, setting.key, problem.code, problem.message, hint)
            if warning not in self.warnings:
                self.warnings.append(warning)

    def add_rule(
        self,
        setting: EntrySetting,
        entry: AssetRule,
        obliges: Sequence[str],
        extra_clauses: str = "",
        name_prefix: str = "",
    ) -> None:
        """Generate a Cedar rule for one setting, such as `mask`, of an `[[assets]]` entry.

        `obliges` lists the obligations that the rule imposes. If that list is empty, the rule drops columns instead.
        """
        name = "-".join(
            [setting.verb, *re.findall("[a-z0-9_]+", AssetName.from_id(entry.pattern).path.lower())]
        )[:58]
        ids = (f"{name}.{number}" if number > 1 else name for number in count(1))
        rule = next(
            rule for rule in ids if rule not in self.sentences and f'"{rule}"' not in self.source_rules
        )
        location = f"{Path(self.document.source).name}:{self.document.find_key_line(setting.key)}"
        sentence = (
            f"{location} {_VERBS[setting.verb]}"
            f" {format_truncated_list([*map(escape_column_name, setting.values)])}."
        )
        self.sentences[rule] = sentence.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
        self.patterns[rule] = entry.pattern
        self.by_start_line[(self.source_rules + self.rules).count("\n") + 2] = setting
        action, asset = ("materialize", "resource") if obliges else ("include", "resource.asset")
        obligations = f' @obliges("{"; ".join(obliges)}")' if obliges else ""
        self.rules += (
            f'\n@id("{rule}") @mode("restrict") @reason("{setting.verb}"){obligations}\n'
            f'forbid(principal, action == Action::"{action}", resource in DataClass::"{entry.data_class}")\n'
            f"{extra_clauses}{build_entry_condition(entry, self.assets, f'{asset}.name', name_prefix)};\n"
        )


@lru_cache(maxsize=256)
def _lint_entry_rules(rules: str, entry: AssetRule) -> tuple[LintProblem, ...]:
    return lint_rules(rules, PolicyNames(assets=(entry,)))


def compile_entry_settings(
    document: TomlDocument, entries: Sequence[AssetEntry], assets: Sequence[AssetRule], source_rules: str
) -> CompiledSettings:
    """Compile the settings of all `[[assets]]` entries, such as `mask`, into Cedar rules and column classes.

    Args:
        entries: the entries as they were read from the policy file.
        assets: the same entries, converted to the type that a published policy uses. Settings such as `mask` have not
            been applied to them yet.

    Raises:
        `ConfigError`: if a setting is invalid. The message gives the line and the reason.
    """
    # The list settings come first, so that a node that doesn't support them decompiles them into its Cedar file.
    output = CompiledSettings(document, source_rules, rules=compile_list_settings(document, entries, assets))
    for position, (entry, asset) in enumerate(zip(entries, assets, strict=True)):
        settings = [
            EntrySetting(position, verb, _normalize_setting_values(value))
            for verb in _VERBS
            if (value := getattr(entry, verb))
        ]
        output.assets += (_EntryCompiler(output, asset, settings).compile_entry() if settings else asset,)
    return output


def _normalize_setting_values(value: Mapping[str, Any] | tuple[str, ...] | GroupEntry) -> Mapping[str, Any]:
    if isinstance(value, GroupEntry):
        return dict.fromkeys([value.by] if isinstance(value.by, str) else value.by, value)
    return dict.fromkeys(value) if isinstance(value, tuple) else value


class _EntryCompiler:
    def __init__(self, result: CompiledSettings, entry: AssetRule, settings: Sequence[EntrySetting]) -> None:
        self._result = result
        self._entry = entry
        self._settings = settings
        self._document = result.document
        classes = {column.column_class for column in entry.list_column_classes()}
        self._dropped = AssetProtections.from_rules(
            result.source_rules, entry, build_example_asset_ids(entry.pattern)[0], classes
        ).dropped
        self._renamed: dict[str, str] = {}

    def compile_entry(self) -> AssetRule:
        self._validate_column_names()
        replacing = [setting for setting in self._settings if setting.verb in REPLACEMENT_SETTINGS]
        for setting in (setting for setting in self._settings if setting.verb == "drop"):
            self._compile_drop_setting(setting)
        for setting in replacing:
            self._exempt_columns_from_drop(setting)
            dropped = self._dropped.intersection(setting.classes)
            self._require_no_filter_by_class(setting, dropped, include_settings=False)
            if not has_allowlist(self._entry):
                self._require_no_conditional_rule(setting, dropped)
        # Rename the class so that no rule drops it. An export with an allowlist overrides the drop rule instead.
        renamed = (
            name for setting in replacing for name in setting.classes if not has_allowlist(self._entry)
        )
        self._renamed = {name: f"{name}_replaced" for name in renamed if name in self._dropped}
        for setting in (setting for setting in self._settings if setting.verb != "drop"):
            obligations = list(self._iter_obligations(setting))
            # Filters also apply to an agent's extracts, because an agent may read a version that predates the filter or
            # its filter list.
            name_prefixes = ("",) if setting.verb in REPLACEMENT_SETTINGS else ("", f"*/{EXTRACTS}/")
            for name_prefix, first in product(
                name_prefixes, range(0, len(obligations), _OBLIGATIONS_PER_RULE_MAX)
            ):
                self._result.add_rule(
                    setting,
                    self._entry,
                    obligations[first : first + _OBLIGATIONS_PER_RULE_MAX],
                    name_prefix=name_prefix,
                )
        listed, classified = (
            tuple(ColumnClass(c.name, self._renamed.get(c.column_class, c.column_class)) for c in columns)
            for columns in (self._entry.columns, dict.fromkeys(self._entry.column_classes))
        )
        return replace(self._entry, columns=listed, column_classes=classified)

    def _validate_column_names(self) -> None:
        verbs: dict[bytes, str] = {}
        for setting in self._settings:
            for name in setting.values:
                if problem := _explain_invalid_name(name, setting.verb):
                    raise self._document.build_error(setting.key, f"{name!r:.80} {problem}")
                changes_values = setting.verb in ("drop", *REPLACEMENT_SETTINGS)
                if (
                    changes_values
                    and (other := verbs.setdefault(compute_column_key(name), setting.verb)) != setting.verb
                ):
                    raise self._document.build_error(
                        setting.key,
                        f"{name!r:.80} is also listed in `{other}`. Remove it from one of the two.",
                    )

    def _assign_column_class(self, name: str, column_class: str) -> None:
        """Assign a class to a column name or wildcard in the policy entry that is being compiled.

        Any matching columns in the entry's explicit `columns` list get the class too.
        """
        entry = self._entry
        key = compute_policy_column_key(name)
        is_wildcard = name.startswith(WILDCARD)
        listed = {
            c
            for c in entry.columns
            if key in (compute_matching_keys(c.name) if is_wildcard else [compute_column_key(c.name)])
        }
        columns = tuple(ColumnClass(c.name, column_class) if c in listed else c for c in entry.columns)
        classified = [
            c
            for c in entry.column_classes
            if (c.column_class, compute_policy_column_key(c.name)) != (PLAIN, key)
        ]
        classified += [] if listed and column_class == PLAIN else [ColumnClass(name, column_class)]
        self._entry = replace(entry, columns=columns, column_classes=tuple(classified))

    def _compile_drop_setting(self, setting: EntrySetting) -> None:
        for name in setting.columns:
            self._assign_column_class(escape_column_name(name), DROPPED)
        classes = [*([DROPPED] if setting.columns else []), *setting.classes]
        self._dropped.update(classes)
        tests = " || ".join(f'resource.column_class == "{name}"' for name in classes)
        self._result.add_rule(setting, self._entry, (), f"when {{ {tests} }}\n")

    def _exempt_columns_from_drop(self, setting: EntrySetting) -> None:
        """Make sure that the columns that a setting such as `mask` transforms are not also dropped.

        If the policy's rules would drop such a column because of its class, the column is reclassified as `plain` (not
        protected). An allowlist overrides those rules, so its columns keep a class that another rule relies on.
        """
        for name in map(escape_column_name, setting.columns if self._dropped else ()):
            listed = (
                column.name
                for column in self._entry.columns
                if compute_column_key(column.name) == compute_column_key(name)
            )
            classes = get_column_classes(self._entry, next(listed, name))
            if classes <= self._dropped:
                self._require_no_filter_by_class(setting, classes, include_settings=True)
                if has_allowlist(self._entry) and self._find_relying_rule(setting, classes):
                    continue
                self._require_no_conditional_rule(setting, classes)
                self._assign_column_class(name, PLAIN)
            elif classes & self._dropped and not has_allowlist(self._entry):
                text = (
                    f"column {name} has several classes ({', '.join(sorted(classes))}), and this setting"
                    " would remove all of them. Assign only one class to the column."
                )
                raise self._document.build_error(setting.key, text)

    def _require_no_filter_by_class(
        self, setting: EntrySetting, classes: set[str], *, include_settings: bool
    ) -> None:
        """Raise an error if a row filter uses one of `classes` to find its columns."""
        filters = re.findall(
            rf"(?:{'|'.join(ROW_FILTERS)}) *\([^)]*\bclass *= *(\w+)", self._result.source_rules
        )
        filters += (
            name
            for other in self._settings
            if include_settings and other.verb in ROW_FILTERS
            for name in other.classes
        )
        if needed := classes.intersection(filters):
            text = (
                f"this setting removes class {min(needed)} from a column, but a row filter uses that class"
                " to find its columns"
            )
            raise self._document.build_error(
                setting.key, f"{text}. List the columns by name in the filter instead."
            )

    def _require_no_conditional_rule(self, setting: EntrySetting, classes: set[str]) -> None:
        """Raise an error if a rule would no longer withhold a column once the setting has removed its classes."""
        if found := self._find_relying_rule(setting, classes):
            name, rule = found
            text = (
                f"this setting removes class {name} from a column, so rule {rule} would no longer apply"
                " to that column"
            )
            fix = (
                "If this is intended, list the column by name both here and in column_classes = { plain"
                ' = ["COLUMN"] }'
            )
            raise self._document.build_error(setting.key, f"{text}. {fix}")

    def _find_relying_rule(self, setting: EntrySetting, classes: set[str]) -> tuple[str, str] | None:
        """Return one of `classes` and a rule that withholds it in some situations but not in others, if any does."""
        # A masked column has no original values left to protect.
        if setting.verb == "mask":
            return None
        for name in sorted(classes):
            if rule := min(self._find_conditional_rules(name), default=""):
                return name, rule
        return None

    def _find_conditional_rules(self, column_class: str) -> set[str]:
        """Return the IDs of the Cedar rules that withhold a column class in some cases but not always.

        An example is a rule that applies only when an agent reads the asset. Only handwritten or default rules are
        searched, and only for the assets of the policy entry that is being compiled.
        """
        asset = build_example_asset_ids(self._entry.pattern)[0]
        on_write, on_read = (
            AssetProtections.from_rules(self._result.source_rules, self._entry, name, [column_class])
            for name in (asset, build_extract_id(get_member_id(asset), asset))
        )
        always = on_write.rules_by_class[column_class].difference(on_write.conditional.values())
        return {
            rule
            for use in (on_write, on_read)
            for rule in use.rules_by_class[column_class] - use.rules_by_class[""]
        } - always

    def _iter_obligations(self, setting: EntrySetting) -> Iterator[str]:
        if setting.verb == "min_group":
            group = next(iter(setting.values.values()))
            names = list(map(escape_column_for_rule, setting.columns))
            joined = "|".join(name.replace("|", "_x007C_") for name in names)
            by = {"columns": joined} if names[1:] else {"column": names[0]}
            distinct = {"distinct": escape_column_for_rule(group.distinct)} if group.distinct else {}
            yield _format_obligation("min_group_rows", {**by, "rows": group.size, **distinct})
            return
        for value in dict.fromkeys(setting.values.values()):
            same_value_setting = EntrySetting(
                setting.position,
                setting.verb,
                {
                    name: column_value
                    for name, column_value in setting.values.items()
                    if column_value == value
                },
            )
            code, options = (
                REPLACEMENT_SETTINGS.get(setting.verb, setting.verb),
                self._build_obligation_parameters(setting, value),
            )
            yield from (
                _format_obligation(code, {"class": self._renamed.get(name, name), **options})
                for name in same_value_setting.classes
            )
            if setting.verb in REPLACEMENT_SETTINGS:
                yield from (
                    _format_obligation(code, parameters)
                    for parameters in expand_class_to_columns(options, same_value_setting.columns)
                )
            else:
                yield from (
                    _format_obligation(code, {"column": escape_column_for_rule(name), **options})
                    for name in same_value_setting.columns
                )

    def _build_obligation_parameters(
        self, setting: EntrySetting, value: str | int | GeneralizationSpec | ListEntry | None
    ) -> dict[str, Parameter]:
        """Build the parameters of a setting's obligation, except for those that select columns."""
        if value is None or (value == "" and setting.verb == "mask"):
            return {}
        if setting.verb in ("mask", "min_count") and isinstance(value, int):
            return {"value" if setting.verb == "mask" else "least": value}
        if setting.verb == "mask":
            # Coalitions on earlier editions support only the `value` parameter.
            is_word = re.fullmatch(r"[A-Za-z*#?][\w*#?@./-]*", str(value), re.ASCII)
            return {"value": str(value)} if is_word else {"text": escape_mask_text(str(value))}
        if setting.verb in REPLACEMENT_SETTINGS and isinstance(value, str):
            name, choices = (
                ("to", ("year", "month")) if setting.verb == "generalize" else ("key", (OWN, SHARED))
            )
            if value not in choices:
                raise self._document.build_unknown_value_error(setting.key, "choice", value, choices)
            return {name: value}
        fields = msgspec.to_builtins(ListEntry(value) if isinstance(value, str) else value)
        options = {name: part for name, part in fields.items() if part is not None}
        if "list" in options:
            options["list"] = escape_asset_name(options["list"])
            if not matches_type(f"a.invalid/{options['list']}", AssetId):
                raise self._document.build_error(
                    setting.key, f"{fields['list']!r:.80} is not a valid asset name"
                )
        elif len(options) != 1:
            raise self._document.build_error(
                setting.key, "specify exactly one of `first` or `step` for each column"
            )
        return options


def _explain_invalid_name(name: str, verb: str) -> str:
    if name.startswith(CLASS_PREFIX):
        if verb.startswith("min_"):
            return "is a class, but this setting accepts only column names"
        is_class = matches_type(name.removeprefix(CLASS_PREFIX), Code)
        return "" if is_class else "is not a valid class reference. Use the form class:personal."
    if verb != "drop":
        return (
            "is a wildcard, which this setting doesn't support. List each column by name, or use a class."
            if name.startswith(WILDCARD)
            else ""
        )
    if name.endswith(WILDCARD) or (
        name.startswith(WILDCARD) and not 0 < len(split_into_words(name)) <= WORDS_MAX
    ):
        return f"is not a valid wildcard. Use `*` followed by 1 to {WORDS_MAX} words, such as *email."
    return ""


def _format_obligation(code: str, parameters: Mapping[str, Parameter]) -> str:
    """Format an obligation in the syntax of the `@obliges` annotation.

    A string that consists of digits is escaped, because it would otherwise be parsed as an integer.
    """

    def escape_value(value: Parameter) -> str:
        if isinstance(value, int):
            return str(value)
        return re.sub(r'^[0-9-](?=[0-9]*$)|["\\]', lambda match: f"_x{ord(match[0]):04X}_", value)

    return f"{code}({', '.join(f'{name}={escape_value(value)}' for name, value in parameters.items())})"

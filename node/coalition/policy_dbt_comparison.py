"""Implements `comity policy lint --dbt`, which compares a policy with a dbt project.

To find policy entries that are missing or out of date, this module reads what the dbt project declares: data classes,
contracts, types, and names. A declaration in dbt never weakens the classification that the policy assigns.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.policy.count_lint import (
    RuleObligation,
    get_min_count_columns,
    lint_unchecked_count,
    lint_uncounted_persons,
    list_rule_obligations,
    looks_like_count,
)
from comity.attestation.policy.masking_lint import list_obligation_columns
from comity.attestation.policy.satisfiability import is_satisfiable_for_assets
from comity.attestation.policy.vocabulary import PolicyNames
from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
from comity.libraries.sql_tracing.dbt_declarations import read_dbt_declarations
from comity.libraries.sql_tracing.dbt_exposures import find_dbt_exposures
from comity.libraries.sql_tracing.dbt_manifest import DbtComityMeta, DbtTable, list_dbt_tables
from comity.node.coalition.dbt_enforceability import can_count_individuals, list_enforcement_problems
from comity.node.coalition.governance_files import PolicySource
from comity.node.coalition.ineffective_declarations import (
    DeclarationChecker,
    PolicyDbtDifference,
    format_model_label,
)
from comity.node.coalition.masked_dbt_tests import ColumnTest, find_masked_tests, iter_column_tests
from comity.node.coalition.policy_entry_index import PolicyEntryIndex
from comity.node.coalition.warnings import FileWarning, build_key_warning
from comity.node.node_dir.private_files import read_file
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import PSEUDONYM
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import (
    AssetName,
    escape_column_name,
    split_asset_name,
)

MANIFEST_BYTES_MAX: Final = 1 << 30
"""The maximum size of a dbt manifest, which is enough for tens of thousands of models."""
_TYPES: Final = {"text": "char|text|string", "integer": "int(?!erval)|num|dec"}
_TYPO_CHARS_MIN: Final = 4
"""The minimum length of a name for typo detection. Shorter names that are similar are not treated as typos."""


@dataclass(frozen=True, slots=True)
class DbtProject:
    tables: list[DbtTable]
    declarations: list[DbtDeclaration]
    exposures: dict[str, dict[str, bool]]
    tests: list[ColumnTest]


def read_dbt_project(path: Path) -> DbtProject:
    """Read the tables of a dbt project, given the project directory or its manifest file.

    Raises:
        `ConfigError`: if there is no manifest, or the file is not a dbt manifest.
    """
    file = path / "target" / "manifest.json" if path.is_dir() else path
    if path.is_dir() and not file.exists():
        raise ConfigError(
            f"{file} does not exist. Run `dbt parse` in {path}, or pass the path to the manifest."
        )
    data, _ = read_file(file, MANIFEST_BYTES_MAX)
    try:
        manifest = msgspec.json.decode(data)
        return DbtProject(
            list_dbt_tables(manifest),
            read_dbt_declarations(manifest),
            find_dbt_exposures(manifest),
            list(iter_column_tests(manifest)),
        )
    except msgspec.DecodeError as exc:
        raise ConfigError(f"{file} is not a dbt manifest, because it is not valid JSON: {exc}") from exc
    except ConfigError as exc:
        raise ConfigError(
            f"Can't read {file}. Pass the dbt project directory or its target/manifest.json. The error was:"
            f" {exc}"
        ) from exc


def compare_with_dbt(
    source: PolicySource, project: DbtProject, member: str | None, other_assets: Collection[str] = ()
) -> tuple[list[FileWarning], list[str]]:
    """Compare a policy's asset entries with the tables of a dbt project.

    Args:
        member: the organization that owns the project. If it is `None`, the organization prefix of each asset pattern
            is ignored.
        other_assets: the assets that are known to be written without dbt.

    Returns:
        A list of warnings and a list of unused patterns. There is one warning for each difference. Each warning
            includes `model` (dbt's unique ID) and `model_column` (possibly empty). An unused pattern matches nothing in
            the project, but gets no warning because it is probably for assets that are created without dbt.

    Raises:
        `ConfigError`: if the project's `meta.comity` declares anything other than a data class.
    """
    policy = source.policy
    tables = project.tables
    document = source.lines.document
    entries = PolicyEntryIndex(policy.list_entries(), member)
    governed: dict[int, list[DbtTable]] = defaultdict(list)
    differences: list[PolicyDbtDifference] = []
    for table in tables:
        declared = _read_declared_classes(table)
        asset = entries.to_asset_id(table.asset)
        index = entries.find_matching_entry(asset)
        if index is not None:
            governed[index].append(table)
            differences += _find_class_differences(index, entries.rules[index], table, declared, asset)
    obligations = _group_obligations_by_entry(source)
    for index, group in governed.items():
        rule = entries.rules[index]
        differences += _find_columns_missing_from_contracts(index, rule, group)
        for table in group:
            asset = entries.to_asset_id(table.asset)
            differences += _find_obligation_problems(
                index, rule, table, asset, obligations.get(index, ()), project.tests
            )
    checker = DeclarationChecker(policy, project.declarations, member, other_assets)
    reported = {
        (difference.model, difference.column) for difference in differences if difference.key[-1] == "columns"
    }
    differences += (p for p in checker.find_ineffective_classes() if (p.model, p.column) not in reported)
    order = {table.id: position for position, table in enumerate(project.declarations)}
    differences.sort(key=lambda difference: (order[difference.model], bool(difference.column)))
    ineffective = list(checker.find_ineffective_entries())
    unmatched = dict(_find_unmatched_patterns(entries, tables, other_assets))
    for difference in ineffective:
        unmatched.pop(entries.rules[int(difference.key[1])].pattern, None)
    differences += (*ineffective, *filter(None, unmatched.values()))
    warnings = [
        build_key_warning(document, difference.key, difference.code, difference.message, difference.hint)
        | {"model": difference.model, "model_column": difference.column}
        for difference in differences
    ]
    unused = [pattern for pattern, difference in unmatched.items() if difference is None]
    return revise_distinct_advice(warnings, policy, tables, member), unused


def revise_distinct_advice(
    warnings: Iterable[FileWarning], policy: Policy, tables: Sequence[DbtTable], member: str | None
) -> list[FileWarning]:
    """Return the warnings, with different advice wherever adding `distinct` would get a dbt model refused."""
    entries = PolicyEntryIndex(policy.list_entries(), member)
    unsupported = {
        f"assets[{entries.find_matching_entry(entries.to_asset_id(table.asset))}]": table.id
        for table in tables
        if not can_count_individuals(table)
    }

    def revise(warning: FileWarning) -> FileWarning:
        # A message starts with its key, such as `assets[2].min_group`.
        model = unsupported.get(re.split("[.:]", warning["message"])[0])
        if warning["code"] != "persons_not_counted" or model is None:
            return warning
        problem = warning["message"].partition(". To count individuals")[0]
        return warning | {
            "message": f"{problem}. The adapter or materialization of {model} doesn't support `distinct`",
            "hint": "make sure that each person has only one row per group, or apply the rule in a Python asset",
        }

    return list(map(revise, warnings))


def _read_declared_classes(table: DbtTable) -> dict[str, str]:
    """Return the data classes that a dbt table declares in `meta.comity`, keyed by column name.

    The class of the table itself is stored under the empty string.

    Raises:
        `ConfigError`: if the `comity` metadata has an invalid structure.
    """
    classes: dict[str, str] = {}
    for column, meta in (("", table.meta), *table.columns.items()):
        if "comity" in meta:
            try:
                classes[column] = msgspec.convert(meta["comity"], DbtComityMeta).data_class
            except msgspec.ValidationError as exc:
                text = (
                    f"Invalid meta.comity for {format_model_label(table.id, column)} in dbt. Expected a mapping such as"
                    " {data_class: health}"
                )
                raise ConfigError(f"{text}: {exc}") from exc
    return classes


def _find_class_differences(
    index: int, rule: AssetRule, table: DbtTable, declared: Mapping[str, str], asset: str
) -> Iterator[PolicyDbtDifference]:
    """Yield the differences in classification between a dbt table and its policy entry.

    A difference is either a class that dbt and the policy disagree on, or a dbt column that is missing from the entry's
    `columns` list.
    """
    entry = f"a new entry for {asset} above this one" if rule.pattern.endswith("*") else "this entry"
    key = ("assets", index, "columns")
    listed = {c.name: c.column_class for c in rule.columns}
    for column in table.columns:
        dbt_class = declared.get(column)
        policy_class = listed.get(escape_column_name(column))
        label = format_model_label(table.id, column)
        if policy_class is not None:
            if dbt_class not in (None, policy_class):
                message = f"{label} is classified as {dbt_class} in dbt, but as {policy_class} in this policy"
                hint = f"use {dbt_class} in {entry}, or correct the dbt project"
                yield PolicyDbtDifference(key, "dbt_class_differs", message, hint, table.id, column)
        elif listed and (dbt_class or table.contract):
            message = f"{label} is not listed in this entry, so it will be withheld"
            hint = f"list the column {f'as {dbt_class}' if dbt_class else 'with its class'} in {entry}"
            yield PolicyDbtDifference(key, "dbt_column_unlisted", message, hint, table.id, column)


def _find_columns_missing_from_contracts(
    index: int, rule: AssetRule, tables: Sequence[DbtTable]
) -> Iterator[PolicyDbtDifference]:
    """Report each column that a policy entry lists although none of the entry's dbt tables has that column.

    The check runs only if every dbt table that matches the entry has a dbt contract.
    """
    if all(table.contract for table in tables):
        known = {escape_column_name(column) for table in tables for column in table.columns}
        for column in (listed.name for listed in rule.columns if listed.name not in known):
            message = (
                f"column {column} is not in the dbt contract for"
                f" {' or '.join(table.id for table in tables[:3])}"
            )
            hint = "remove the column from this entry, or add it to the contract"
            key = ("assets", index, "columns")
            yield PolicyDbtDifference(key, "dbt_column_missing", message, hint, tables[0].id, column)


def _group_obligations_by_entry(source: PolicySource) -> dict[int, list[RuleObligation]]:
    by_entry: defaultdict[int, list[RuleObligation]] = defaultdict(list)
    for demand in list_rule_obligations(source.policy.rules, PolicyNames.from_policy(source.policy)):
        # A rule that was generated from an entry's setting applies only to that entry.
        pattern = source.lines.patterns.get(demand.parsed_rule.rule.id)
        if demand.entry is not None and pattern in (None, demand.entry[1].pattern):
            by_entry[demand.entry[0]].append(demand)
    return by_entry


def _find_obligation_problems(
    index: int,
    rule: AssetRule,
    table: DbtTable,
    asset: str,
    demands: Iterable[RuleObligation],
    tests: Sequence[ColumnTest],
) -> Iterator[PolicyDbtDifference]:
    """Check a table against those of its entry's obligations whose rules can match the table's asset."""
    obligations = [
        demand.obligation
        for demand in demands
        # If the organization is unknown, a rule that mentions a domain may or may not match.
        if asset.startswith("*/") or is_satisfiable_for_assets([asset], demand.parsed_rule.policy)
    ]
    yield from _find_group_size_problems(index, rule, [table], obligations)
    yield from _find_type_changes(index, rule, [table], obligations)
    for column, message in list_enforcement_problems(table, rule, obligations):
        hint = "change the model or this entry"
        yield PolicyDbtDifference(("assets", index), "dbt_not_enforceable", message, hint, table.id, column)
    for column, message, hint in find_masked_tests(table, rule, obligations, tests):
        yield PolicyDbtDifference(("assets", index), "dbt_test_masked", message, hint, table.id, column)


def _find_group_size_problems(
    index: int, rule: AssetRule, tables: Iterable[DbtTable], obligations: Sequence[Obligation]
) -> Iterator[PolicyDbtDifference]:
    """Report the dbt tables in which a policy's minimum group size rule may count the wrong thing.

    Two cases are reported:

    - A column looks like a count, judging by its name and dbt type, but no rule compares it with a minimum.
    - A rule counts rows instead of people, although a column seems to identify people. This case is checked only if the
      table's policy entry classifies no columns.

    Columns that are named in the policy are skipped, because the general checks in `comity policy lint` already cover
    them.
    """
    known = get_min_count_columns(obligations) | {listed.name for listed in rule.columns}
    for table in tables:
        count_columns = [name for name in table.columns if looks_like_count(name, table.types.get(name, ""))]
        column = next((name for name in count_columns if escape_column_name(name) not in known), "")
        problems = (
            lint_unchecked_count(obligation, [escape_column_name(column)], known)
            for obligation in obligations
            if column
        )
        if problem := next(filter(None, problems), None):
            code, message, hint = problem
            yield PolicyDbtDifference(
                ("assets", index), code, f"{table.id}: {message}", hint, table.id, column
            )
        classes = dict.fromkeys(
            () if rule.list_column_classes() else map(escape_column_name, table.columns), ""
        )
        problems = (
            lint_uncounted_persons(obligation, obligations, classes) for obligation in obligations if classes
        )
        if problem := next(filter(None, problems), None):
            code, message, hint = problem
            yield PolicyDbtDifference(("assets", index), code, f"{table.id}: {message}", hint, table.id, "")


def _find_type_changes(
    index: int, rule: AssetRule, tables: Sequence[DbtTable], obligations: Sequence[Obligation]
) -> Iterator[PolicyDbtDifference]:
    """Yield a difference for each column whose type after pseudonymization or generalization differs from dbt's."""
    for obligation in obligations:
        generalized = {"year": "integer", "month": "text"}.get(str(obligation.parameters.get("to")))
        new_type = "text" if obligation.code == PSEUDONYM else generalized
        if new_type is None:
            continue
        affected_columns = {name.casefold() for name in list_obligation_columns(obligation, rule)}
        for table in tables:
            for name, declared_type in table.types.items():
                if (
                    name.casefold() in affected_columns
                    and declared_type
                    and not re.search(_TYPES[new_type], declared_type, re.IGNORECASE)
                ):
                    message = (
                        f"{table.id}: the `{obligation.code}` obligation changes the type of {name} to"
                        f" {new_type}, but the dbt project declares it as {declared_type}"
                    )
                    hint = f"set `data_type: {'bigint' if new_type == 'integer' else new_type}` in dbt"
                    yield PolicyDbtDifference(
                        ("assets", index), "type_changes", message, hint, table.id, name
                    )


def _find_unmatched_patterns(
    entries: PolicyEntryIndex, tables: Sequence[DbtTable], other_assets: Collection[str]
) -> Iterator[tuple[str, PolicyDbtDifference | None]]:
    """Yield each policy pattern that matches no dbt table, paired with a problem to report or with `None`.

    A problem is reported only if the pattern is clearly meant for dbt. That is the case if the pattern refers to a
    schema that contains dbt models, or if it nearly matches a table's name, and covers none of `other_assets`.
    """
    used = {entries.find_matching_entry(entries.to_asset_id(asset)) for asset in other_assets}
    schemas = {_get_schema_path(t.asset) for t in tables if not t.id.startswith("source.")} - {""}
    names = [*schemas, *(table.asset for table in tables if not entries.has_exact_entry(table.asset))]
    variants = {variant: name for name in names for variant in _list_typo_variants(name)}
    for index in entries.iter_unmatched_entries(tables):
        pattern = entries.rules[index].pattern
        parsed = AssetName.from_id(pattern)
        name = parsed.path.rstrip("/*")
        closest = next(
            (variants[variant] for variant in _list_typo_variants(name) if variant in variants), ""
        )
        if index in used or (not closest and _get_schema_path(parsed.path) not in schemas):
            yield pattern, None
            continue
        rest = parsed.path[len(name) :] or ("/**" if closest in schemas else "")
        hint = (
            f"did you mean {parsed.member}/{closest}{rest}?"
            if closest
            else "remove the entry if the model no longer exists, or pass --dagster if it is for a Python asset"
        )
        message = f"{pattern} doesn't match anything in the dbt project"
        yield (
            pattern,
            PolicyDbtDifference(("assets", index, "pattern"), "dbt_pattern_unmatched", message, hint),
        )


def _get_schema_path(path: str) -> str:
    return "/".join(split_asset_name(path)[:-1])


def _list_typo_variants(name: str) -> list[str]:
    """Return `name` and every variant of it with one character removed.

    Two names that have a variant in common differ by a single typo.
    """
    return [name, *(name[:i] + name[i + 1 :] for i in range(len(name)) if len(name) >= _TYPO_CHARS_MIN)]

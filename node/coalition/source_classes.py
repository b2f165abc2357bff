"""Turns the column classes that dbt sources declare into policy text, for `comity init`.

Sources have no records, so their classes can't propagate. Listing the columns under `[column_classes]` classifies them
in every model that reads a source, even if the model renames them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclaration
from comity.node.client.class_names import find_similar_class
from comity.node.client.export_schemas import OUTGOING
from comity.node.coalition.ineffective_declarations import DeclarationChecker, list_ruled_classes
from comity.protocol.bodies.governance import Policy
from comity.protocol.decision_inputs.column_classes import (
    PERSONAL,
    PLAIN,
    WILDCARD,
    WORDS_MAX,
    split_into_words,
)
from comity.protocol.serialization.identifiers import Code, matches_type
from comity.protocol.serialization.toml_values import quote_toml_string


def to_policy_name(column: str) -> str:
    """Return how to list a column in a policy file.

    This is normally the column's name. A name that contains `*` can't be listed literally, so a wildcard that matches
    it is returned instead.
    """
    return WILDCARD + "_".join(split_into_words(column)[-WORDS_MAX:]) if WILDCARD in column else column


def collect_source_classes(tables: Iterable[DbtDeclaration]) -> dict[str, list[str]]:
    """Return the names to list for each class that dbt sources declare."""
    return _group_by_class(pair for table in tables if table.is_source for pair in table.classes.items())


def _group_by_class(declared: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Group columns by class, omitting what is misspelled or can't be listed. The linter and runs report those."""
    columns = defaultdict[str, set[str]](set)
    for column, name in declared:
        if to_policy_name(column).strip(WILDCARD):
            columns[name].add(to_policy_name(column))
    return {
        name: sorted(columns[name])
        for name in sorted(columns.keys() - {PLAIN, OUTGOING})
        if matches_type(name, Code) and not find_similar_class(name, (PERSONAL, PLAIN))
    }


def format_source_names(names: Iterable[str]) -> str:
    return "".join(f"    {quote_toml_string(name)},  # declared on a dbt source\n" for name in names)


def format_class_lists(classes: Mapping[str, Sequence[str]]) -> str:
    return "".join(f"{name} = [\n{format_source_names(columns)}]\n" for name, columns in classes.items())


def format_class_rules(classes: Iterable[str]) -> str:
    """Return a Cedar rule for each class other than `personal`, because a class without a rule protects nothing."""
    return "".join(
        f"\n// dbt sources declare the class `{name}`. Drop columns of that class from exports.\n"
        f'@id("{name[:58]}-stays") @mode("restrict") @reason("classified_column")\n'
        f'forbid(principal, action == Action::"include", resource in DataClass::"{OUTGOING}")\n'
        f'when {{ resource.column_class == "{name}" }};\n'
        for name in classes
        if name != PERSONAL
    )


def propose_source_classes(policy: Policy, tables: Sequence[DbtDeclaration]) -> tuple[str, str]:
    """Return instructions for the source classes that an existing policy ignores, and the rules that they need."""
    sources = {table.id: table.classes for table in tables if table.is_source}
    missing = _group_by_class(
        (problem.column, sources[problem.model][problem.column])
        for problem in DeclarationChecker(policy, tables, None).find_ineffective_classes()
        if problem.model in sources and problem.code in ("dbt_source_class_ignored", "dbt_ungoverned")
    )
    lines = (
        f"# Add these dbt source columns to `{name}` under [column_classes]:"
        f" {', '.join(map(quote_toml_string, columns))}\n"
        for name, columns in missing.items()
    )
    return "".join(lines), format_class_rules(sorted(missing.keys() - list_ruled_classes(policy)))

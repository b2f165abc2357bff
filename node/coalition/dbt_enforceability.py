"""Predicts which parts of a policy a dbt project's adapter and materializations can't enforce, for `policy lint`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from comity.attestation.policy.masking_lint import list_obligation_columns
from comity.libraries.sql_tracing.dbt_dialects import DIALECTS
from comity.libraries.sql_tracing.dbt_manifest import DbtTable
from comity.libraries.sql_tracing.dbt_support import (
    ModelSettings,
    explain_unrestrictable_model,
    explain_unsupported_column,
    explain_unsupported_obligation,
    explain_withheld_key,
    uses_python,
)
from comity.node.coalition.protections import DROPPED, get_column_classes
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.column_classes import (
    filter_listed_columns,
)
from comity.protocol.decision_inputs.value_obligations import (
    VALUE_OBLIGATIONS,
    ColumnObligation,
    parse_obligation_option,
)
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.name_escaping import escape_column_name, unescape_column_name


def list_enforcement_problems(
    table: DbtTable, rule: AssetRule, obligations: Sequence[Obligation]
) -> Iterator[tuple[str, str]]:
    """Yield the column (possibly empty) and message for each restriction that would get a dbt model refused.

    Only the columns and types that the project or the policy declares are known before a run.
    """
    if (model := table.settings) is None:
        return
    problems = [
        *_check_dropped_columns(table, model, rule),
        *_check_obligations(table, model, rule, obligations),
    ]
    for column, problem in dict.fromkeys(pair for pair in problems if pair[1]):
        yield column, f"{table.id} may be refused. {problem.removesuffix('.')}"


def can_count_individuals(table: DbtTable) -> bool:
    """Check whether a model's adapter and materialization support `min_group` with `distinct`."""
    return table.settings is None or not explain_unsupported_obligation(
        table.settings, "min_group_rows", {"distinct": ""}
    )


def _check_dropped_columns(
    table: DbtTable, model: ModelSettings, rule: AssetRule
) -> Iterator[tuple[str, str]]:
    withheld = [
        unescape_column_name(column.name)
        for column in rule.list_column_classes()
        if column.column_class == DROPPED
    ]
    allowlist = rule.export.columns if rule.export and not rule.export.any_column else ()
    if allowlist:
        # A key can be an expression, whose identifiers aren't all columns.
        unique_key = () if "(" in str(model.config.get("unique_key")) else model.find_columns(["unique_key"])
        known = [*table.columns, *sorted(unique_key)]
        allowed = filter_listed_columns(known, list(map(unescape_column_name, allowlist)))
        withheld += [name for name in known if name not in allowed]
    if withheld or (allowlist and not table.contract):
        yield "", explain_unrestrictable_model(model, "can drop columns")
    keys = set(map(str.casefold, model.key_columns))
    yield from ((name, explain_withheld_key(name)) for name in withheld if name.casefold() in keys)


def _check_obligations(
    table: DbtTable, model: ModelSettings, rule: AssetRule, obligations: Sequence[Obligation]
) -> Iterator[tuple[str, str]]:
    applicable = [
        (obligation, columns)
        for obligation in obligations
        if (columns := list_target_columns(table, rule, obligation))
        or obligation.code not in VALUE_OBLIGATIONS
    ]
    is_plain = not uses_python(
        model, [(obligation.code, obligation.parameters) for obligation, _ in applicable]
    )
    # A contract declares the type that a column has after the change.
    types = {} if table.contract else {name.casefold(): type_name for name, type_name in table.types.items()}
    for obligation, columns in applicable:
        if problem := explain_unsupported_obligation(model, obligation.code, obligation.parameters):
            yield next(iter(columns), ""), problem
        elif is_plain and obligation.code in VALUE_OBLIGATIONS:
            try:
                option = parse_obligation_option(obligation.code, obligation.parameters)
            except DecodeError:
                # The general checks report invalid rules.
                continue
            for name in columns:
                kind = DIALECTS[model.adapter].classify_type(types.get(name.casefold(), ""))
                change = ColumnObligation(obligation.code, name, *option)
                yield name, explain_unsupported_column(model, change, None if kind == "unlisted" else kind)


def list_target_columns(table: DbtTable, rule: AssetRule, obligation: Obligation) -> list[str]:
    """Return the columns that an obligation lists, or the table's documented columns that have its class."""
    data_class = obligation.parameters.get("class")
    return list_obligation_columns(obligation, rule) or [
        name
        for name, meta in table.columns.items()
        if meta.get("comity") == {"data_class": data_class}
        or data_class in get_column_classes(rule, escape_column_name(name))
    ]

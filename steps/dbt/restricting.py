"""Restricts a dbt model's query to its permit, or rejects the model, so that withheld data is never built.

`steps/dbt/plain_sql.py` generates the SQL, or `steps/engines/restricting.py` if Python functions compute the values.
`libraries/sql_tracing/dbt_support.py` decides which models support which restrictions.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from comity.libraries.sql_tracing.dbt_dialects import DIALECTS, ColumnKind
from comity.libraries.sql_tracing.dbt_support import (
    COUNT,
    GROUP,
    STORED_QUERY_MATERIALIZATIONS,
    explain_own_column,
    explain_unrestrictable_model,
    explain_unsupported_column,
    explain_unsupported_obligation,
    explain_unsupported_type,
    explain_withheld_key,
    get_operation,
    uses_python,
)
from comity.node.client import PermittedOutput
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import (
    PSEUDONYM,
    ROW_FILTERS,
    VALUE_OBLIGATIONS,
    ColumnObligation,
    parse_obligation_option,
)
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.constraints import require_constraints_met
from comity.steps.dbt.self_test import DROP, SEARCH, UPLOAD, SelfTest
from comity.steps.enforcement.column_names import (
    find_allowed_columns,
    find_matching_columns,
    find_replaced_columns,
    resolve_count_obligations,
)
from comity.steps.enforcement.export_checks import get_columns_to_scan, validate_export_columns
from comity.steps.enforcement.obligations import (
    MIN_COUNT,
    NOT_ENFORCEABLE,
    has_value_obligations,
    needs_pii_scan,
    needs_restricting_engine,
    parse_count_obligations,
    validate_obligations,
)
from comity.steps.engines.adapters.duckdb import DuckDBEngine
from comity.steps.engines.engine_base import EngineFailedError, EngineUnavailableError
from comity.steps.engines.restricting import (
    RestrictedQuery,
    list_withheld_columns,
    plan_restriction,
    restrict_query,
)
from comity.steps.tables.formats import UnwritableError, build_unwritable_error

if TYPE_CHECKING:
    from comity.steps.dbt.model import DbtModel
    from comity.steps.dbt.plan import DbtPlan


@dataclass(slots=True)
class ModelWithholding:
    """The columns and the number of rows that a permit withheld from a dbt model, and all of its query's columns."""

    columns: set[str] = field(default_factory=set[str])
    rows: int = 0
    query_columns: set[str] = field(default_factory=set[str])
    warnings: list[str] = field(default_factory=list[str])


def restrict_model_query(
    model: DbtModel, permitted: PermittedOutput, self_test: SelfTest | None = None
) -> ModelWithholding:
    """Rewrite a model's query to return only permitted columns, rows, and values, and return what was withheld.

    Raises:
        `UnwritableError`: if the model can't be restricted, or the permit allows none of its data.
    """
    withholding, placeholders = plan_model_restriction(model, permitted, self_test or SelfTest())
    withheld = withholding.columns
    engine = model.engine
    names = sorted(withholding.query_columns)
    if names and model.has_post_hooks:
        _limit_post_hooks(model, permitted, withholding)
    if not withheld and not permitted.obligations:
        if needs_explicit_columns(model, permitted):
            model.sql, _, _ = _build_plain_query(model, permitted, ())
        return withholding
    build_query = _build_temp_table_query if uses_python_functions(model, permitted) else _build_plain_query
    try:
        with engine.translate_errors("The model's query failed", hide_values=bool(permitted.obligations)):
            model.sql, removed, warnings = build_query(model, permitted, placeholders)
            require_constraints_met(model, names, withheld, find_replaced_columns(names, permitted))
    except EngineUnavailableError:
        raise
    except EngineFailedError as exc:
        raise build_unwritable_error(NOT_ENFORCEABLE, str(exc)) from None
    return replace(withholding, rows=removed, warnings=warnings)


def plan_model_restriction(
    model: DbtModel, permitted: PermittedOutput, self_test: SelfTest
) -> tuple[ModelWithholding, list[str]]:
    """Return the columns to withhold from a model, and those among them that must remain as nulls. No rows are read.

    Raises:
        `UnwritableError`: if the model's settings or columns rule out the permit.
    """
    if model.kind in ("seed", "python"):
        _require_unrestricted_model(model, permitted)
        return ModelWithholding(), []
    require_supported_permit(model, permitted)
    model.run_pre_hooks()
    engine = model.engine
    types = engine.get_column_types(model.subquery)
    withheld = set(list_withheld_columns(engine, types, permitted))
    withholding = ModelWithholding(withheld, query_columns=set(types))
    if not withheld and not permitted.obligations:
        return withholding, []
    if withheld:
        _refuse_if(explain_unrestrictable_model(model.settings, f"does not allow column {min(withheld)!r}"))
    if keys := sorted(name for name in withheld if engine.fold_case(name) in model.key_columns):
        _refuse_if(explain_withheld_key(keys[0]))
    if needed := model.find_self_referenced_column(sorted(withheld)):
        _refuse_if(explain_own_column(needed, "withholds"))
    replaced = sorted(find_replaced_columns(types, permitted) - withheld)
    if needed := model.find_self_referenced_column(replaced, is_replaced=True):
        _refuse_if(explain_own_column(needed, "replaces the values in"))
    _require_checkable_counts(model, types, withheld, permitted)
    required = model.get_required_columns(types)
    placeholders = [name for name in withheld if engine.fold_case(name) in required]
    if model.is_metered:
        _require_supported_types(model, types, permitted, placeholders)
    _require_tested_operations(model, types, permitted, self_test)
    return withholding, placeholders


def needs_explicit_columns(model: DbtModel, permitted: PermittedOutput) -> bool:
    """Check whether a model's query must list its columns even if nothing is withheld.

    Some warehouses expand `*` whenever a view is read or a dynamic table refreshes, which would expose new columns.
    """
    is_stored = model.materialized == "view" or (
        model.is_metered and model.materialized in STORED_QUERY_MATERIALIZATIONS
    )
    is_limited = bool(permitted.columns or permitted.withheld_keys) or needs_pii_scan(permitted)
    return is_stored and is_limited and model.is_listed and model.kind == "sql"


def uses_python_functions(model: DbtModel, permitted: PermittedOutput) -> bool:
    """Check whether a model's values are replaced and filtered by Python functions instead of plain SQL."""
    obligations = [(obligation.code, obligation.parameters) for obligation in permitted.obligations]
    return bool(obligations) and uses_python(model.build_settings, obligations)


def _build_plain_query(
    model: DbtModel, permitted: PermittedOutput, placeholders: Collection[str]
) -> tuple[str, int, list[str]]:
    """Return a restricted query in plain SQL, the number of rows that it removes, and warnings."""
    restricted_query = model.plain_sql.restrict_query(model.subquery, permitted)
    if (model.has_contract or model.dialect == "postgres") and not has_value_obligations(permitted):
        # Don't cast enum columns to text. A contract fixes its own types. In PostgreSQL, an enum is defined outside the
        # table, and an enum column doesn't accept text.
        restricted_query = replace(restricted_query, casts={})
    restricted_query = _keep_allowed_enums(model, permitted, restricted_query)
    # Count the rows now, because a query that reads its own table returns different rows once the model is built.
    removed = restricted_query.count_removed_rows(restricted_query.rows)
    return (
        restricted_query.build_select(placeholders),
        removed,
        restricted_query.build_enum_warnings(model.name),
    )


def _keep_allowed_enums(
    model: DbtModel, permitted: PermittedOutput, query: RestrictedQuery
) -> RestrictedQuery:
    """Keep the type of each enum column that the permit doesn't change, unless that type may list withheld values."""
    if not query.casts or query.original_row_count is not None:
        return query
    engine = model.engine
    types = engine.get_column_types(model.subquery)
    changed = find_replaced_columns(types, permitted).union(query.withheld)
    secret_types = [
        types[name] for name in changed.intersection(engine.get_enum_replacement_types(model.subquery))
    ]
    stored_as_text = set[str]()
    if model.will_add_to_existing_table():
        stored = engine.get_column_types(model.stored_rows)
        stored_as_text = stored.keys() - engine.get_enum_replacement_types(model.stored_rows)
    casts = dict[str, str]()
    for name, text_type in query.casts.items():
        # The name of a list or struct type contains the name of its enum.
        shares_type = any(types[name] in other or other in types[name] for other in secret_types)
        if shares_type or name in stored_as_text:
            casts[name] = text_type
    return replace(query, casts=casts)


def _build_temp_table_query(
    model: DbtModel, permitted: PermittedOutput, placeholders: Collection[str]
) -> tuple[str, int, list[str]]:
    """Write a model's restricted rows to a temporary table, and return the same as `_build_plain_query`.

    Using a temporary table means that dbt's statements and hooks never see a key or an original value.
    """
    engine = model.engine
    exists = getattr(model.get_relation(), "type", "") == "table"
    try:
        restricted_query = restrict_query(
            engine, model.subquery, permitted, replaces=model.name if exists else ""
        )
        restricted_query = _keep_allowed_enums(model, permitted, restricted_query)
        table = engine.create_temp_table(restricted_query.build_select(placeholders))
        engine.temporaries.remove(table)
    finally:
        # After an error, the database may reject every statement. The rollback then drops the tables instead.
        with suppress(Exception):
            engine.drop_temporaries()
        if isinstance(engine, DuckDBEngine):
            engine.unregister_udfs()
    engine.temporaries.append(table)
    removed = restricted_query.count_removed_rows(table)
    return f"select * from {table}", removed, restricted_query.build_enum_warnings(model.name)


def _limit_post_hooks(model: DbtModel, permitted: PermittedOutput, withholding: ModelWithholding) -> None:
    """Disallow the rows and columns that a hook could add, if the built table wouldn't show whether they comply."""
    engine = model.engine
    types = engine.get_column_types(model.subquery)
    hidden = find_replaced_columns(types, permitted).union(withholding.columns)
    if permitted.obligations:
        _, changes, _ = plan_restriction(engine, types, permitted)
        if any(change.code in ROW_FILTERS and change.column in hidden for change in changes):
            model.forbid_hook_inserts()
    if (hidden or permitted.withheld_keys) and not permitted.columns:
        stored = open_relation(model) if model.will_add_to_existing_table() else None
        kept = stored.list_non_empty_columns(stored.names) if stored is not None else []
        model.traced_columns = {*map(engine.fold_case, (*types, *kept)), *model.bookkeeping_columns}


def require_supported_permit(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a model's adapter or materialization rules out its permit. No statement is run."""
    try:
        parse_count_obligations(permitted.obligations)
    except UnwritableError as exc:
        raise build_unwritable_error(NOT_ENFORCEABLE, str(exc)) from exc
    for obligation in permitted.obligations:
        if problem := explain_unsupported_obligation(
            model.build_settings, obligation.code, obligation.parameters
        ):
            has_relation = model.get_relation() is not None
            note = " Until then, the existing table or view remains unchanged." if has_relation else ""
            raise build_unwritable_error(NOT_ENFORCEABLE, problem + note)
    if not model.is_listed and needs_restricting_engine(permitted):
        _refuse_if(explain_unrestrictable_model(model.settings, "withholds some of the model's data"))


def has_restrictions(permitted: PermittedOutput) -> bool:
    """Check whether a permit has any restriction that a built dbt model could violate."""
    return bool(
        permitted.columns or permitted.obligations or permitted.withheld_keys or needs_pii_scan(permitted)
    )


def require_allowed_digest_setting(plan: DbtPlan, model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a model isn't hashed, unless its permit allows that."""
    if model.id in plan.without_digest and not permitted.unbound:
        text = (
            "The model's table has digest=False, which the policy must allow explicitly. Set"
            " `unbound = true` in the asset's policy entry."
        )
        raise build_unwritable_error("output_not_bound", text)


def prepare_warehouse(model: DbtModel, permitted: PermittedOutput, self_test: SelfTest) -> None:
    """Prepare the session for a model, and run the self-tests that it may need if it has hooks that would come first.

    A model without pre-hooks is tested later, and only for the types of its columns.
    """
    is_computed = uses_python_functions(model, permitted)
    if is_computed:
        model.prepare_temporary_tables()
    if not (model.is_listed and model.has_pre_hooks) or (model.is_local and is_computed):
        return
    validate_obligations(permitted.obligations)
    operations = [] if model.is_local or (permitted.all_columns and not permitted.obligations) else [DROP]
    for obligation in permitted.obligations:
        if obligation.code in VALUE_OBLIGATIONS and not is_computed:
            option = parse_obligation_option(obligation.code, obligation.parameters)
            operations.append(get_operation(ColumnObligation(obligation.code, "", *option)))
        elif obligation.code not in VALUE_OBLIGATIONS and model.is_metered:
            operations.append(COUNT if obligation.code == MIN_COUNT else GROUP)
    self_test.run_for_all_types(model.plain_sql, filter(None, [*operations, UPLOAD if is_computed else ""]))


def _require_tested_operations(
    model: DbtModel, types: Mapping[str, str], permitted: PermittedOutput, self_test: SelfTest
) -> None:
    """Raise `UnwritableError` unless each obligation supports its column and passes its self-test."""
    sql = model.plain_sql
    is_computed = uses_python_functions(model, permitted)
    if model.is_local and is_computed:
        return
    _, changes, groups = plan_restriction(model.engine, types, permitted)
    kinds: dict[str, ColumnKind] = {name: sql.classify_type(type_name) for name, type_name in types.items()}
    for change in changes:
        if is_computed:
            kinds[change.column] = "text" if change.code == PSEUDONYM else kinds[change.column]
        else:
            _refuse_if(explain_unsupported_column(model.build_settings, change, kinds[change.column]))
            if operation := get_operation(change):
                self_test.require(sql, operation, kinds[change.column])
        if change.option == "to":
            kinds[change.column] = "integer" if change.value == "year" else "text"
    for group in groups if model.is_metered else ():
        operation = COUNT if group.code == MIN_COUNT else GROUP
        for name in group.group_columns:
            _refuse_if(explain_unsupported_type(operation, name, kinds[name]))
            self_test.require(sql, operation, kinds[name])
    if not model.is_local:
        self_test.require(sql, UPLOAD if is_computed else DROP)
    if model.is_metered and get_columns_to_scan(types, permitted):
        self_test.require(sql, SEARCH)


def _require_checkable_counts(
    model: DbtModel, types: Mapping[str, str], withheld: Collection[str], permitted: PermittedOutput
) -> None:
    """Reject a growing table whose stored rows could never show that they meet a minimum group size or count.

    Unmasked tables in DuckDB, PostgreSQL, and Spark are exempt, and are checked by their remaining columns.
    """
    is_exempt = not model.is_metered and not has_value_obligations(permitted)
    if is_exempt or not model.is_incremental_or_snapshot or model.build_settings.is_rebuilt_table:
        return
    for group in resolve_count_obligations(list(types), permitted):
        setting = get_setting_name(group.code)
        if names := [name for name in group.group_columns if name in withheld]:
            _refuse_if(
                f"The permit requires {setting} on column {names[0]!r} and also withholds that column, so"
                " Comity cannot check the table's existing rows. Set materialized='table'."
            )
        stored = (
            model.engine.get_column_types(model.stored_rows) if model.will_add_to_existing_table() else None
        )
        if stored and not all(find_matching_columns(stored, name) for name in group.group_columns):
            _refuse_if(
                f"The existing table lacks a column that {setting} needs, so Comity cannot check its rows."
                " Run dbt with --full-refresh."
            )


def _require_supported_types(
    model: DbtModel, types: Mapping[str, str], permitted: PermittedOutput, placeholders: Collection[str]
) -> None:
    """Reject a column whose unlisted type may contain nested fields, or that must be null but can't be."""
    dialect = DIALECTS[model.dialect]
    withheld, changes, _ = plan_restriction(model.engine, types, permitted)
    nulled = {*placeholders, *(change.column for change in changes if not get_operation(change))}
    for name, type_name in types.items():
        base_type = re.split(r"[(<]", type_name)[0]
        if name not in withheld and dialect.classify_type(type_name) == "unlisted":
            raise build_unwritable_error(
                "column_not_restrictable",
                f"Column {name!r} has the type {base_type}, which Comity does not support in a restricted model."
                " Cast the column to a standard type, or remove it from the model.",
                column=name,
            )
        if name in nulled and re.fullmatch(dialect.non_nullable_types, base_type.lower()):
            raise build_unwritable_error(
                NOT_ENFORCEABLE,
                f"Column {name!r} would have to contain only nulls, which its type {base_type} cannot store."
                " Remove the column from the model, and run dbt with --full-refresh.",
            )


def _refuse_if(problem: str) -> None:
    if problem:
        raise build_unwritable_error(NOT_ENFORCEABLE, problem)


def _require_unrestricted_model(model: DbtModel, permitted: PermittedOutput) -> None:
    """Reject a seed or Python model unless its columns are known and all allowed, and its permit has no obligations."""
    names = model.list_static_columns()
    validate_export_columns(names, permitted)
    may_be_unrestricted = names and not permitted.obligations
    if may_be_unrestricted and len(find_allowed_columns(names, permitted, model.engine.fold_case)) == len(
        names
    ):
        return
    hint = "" if names else " Declare its columns in the dbt project."
    _refuse_if(explain_unrestrictable_model(model.settings, "withholds some of the data") + hint)

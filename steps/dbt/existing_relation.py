"""Checks what dbt will keep of a model's existing relation: its rows, or the query of a materialized view."""

from __future__ import annotations

import hashlib
import re
from contextlib import suppress
from dataclasses import replace
from typing import Final

from comity.libraries.sql_tracing.dbt_support import STORED_QUERY_MATERIALIZATIONS
from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import RelationWrite
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.quarantine import restrict_existing_table
from comity.steps.dbt.restricting import has_restrictions, needs_explicit_columns
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, has_value_obligations
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error

_REBUILD: Final = "Run dbt with --full-refresh, in a governed step, to rebuild it."


def require_permitted_existing_rows(model: DbtModel, permitted: PermittedOutput) -> str:
    """Make sure that the rows that dbt will keep meet the permit, and return the name of any backup that this took.

    Raises:
        `UnwritableError`: if the rows violate the permit and Comity can't restrict them, or can't check them.
    """
    if model.will_keep_stored_query() and (violation := open_relation(model).find_violation(permitted)):
        raise _add_advice(violation, f"dbt would only refresh this {_get_kind(model)}. {_REBUILD}")
    if not model.will_add_to_existing_table():
        return ""
    relation = open_relation(model)
    has_withheld = len(relation.get_allowed_columns(permitted)) < len(relation.names)
    if (permitted.obligations or has_withheld) and model.has_hidden_rows():
        raise build_unwritable_error(
            NOT_ENFORCEABLE,
            "Comity cannot check the existing rows, because the table has a row access or masking policy.",
            "Move the policy to a view, or set materialized='table'.",
        )
    if not (violation := relation.find_violation(permitted)):
        return ""
    if model.is_local and not has_value_obligations(permitted):
        try:
            return restrict_existing_table(model, permitted)
        except UnwritableError as exc:
            violation = replace(violation, message=f"{as_sentence(violation.message)} {exc}")
    fix = (
        "Set the withheld columns to null and delete the disallowed rows."
        if model.kind == "snapshot"
        else "Drop the table, or run dbt with --full-refresh."
    )
    raise _add_advice(
        violation, fix if model.has_run_pre_hooks else f"Comity did not change the existing rows. {fix}"
    )


def require_no_withheld_values(model: DbtModel, permitted: PermittedOutput) -> None:
    """Raise `UnwritableError` if a table that a custom materialization reuses has values in a withheld column."""
    # A pre-hook may have dropped the table.
    if not has_restrictions(permitted) or model.find_table_columns(model.stored_rows) is None:
        return
    relation = open_relation(model)
    allowed = relation.get_allowed_columns(permitted)
    if names := relation.list_non_empty_columns([name for name in relation.names if name not in allowed]):
        problem = (
            f"The materialization {model.materialized} reuses the existing table, in which these withheld columns"
            f" are still readable: {format_truncated_list(names)}."
        )
        fix = f"Run `drop table {model.name}`, and build the model again."
        raise build_unwritable_error(NOT_ENFORCEABLE, problem, fix)


def _add_advice(cause: CodedReason, advice: str) -> UnwritableError:
    return UnwritableError(replace(cause, message=f"{as_sentence(cause.message)} {advice}"))


def _get_kind(model: DbtModel) -> str:
    return model.materialized.replace("_", " ")


class StoredQuery:
    """Makes sure that a materialized view or dynamic table is defined by the SQL that its record will refer to.

    Without `--full-refresh`, dbt only refreshes such a relation, and ignores a changed query. Create this object before
    the model's query is restricted.

    Attributes:
        digest: The digest of the query that will define the relation. Empty for other kinds of models, and if nobody
            knows which query that is.
        warnings: A warning in the second case.
    """

    def __init__(self, model: DbtModel, permitted: PermittedOutput, write: RelationWrite | None) -> None:
        self._model = model
        self.digest = ""
        self.warnings = list[str]()
        self._needs_columns = needs_explicit_columns(model, permitted)
        self._recorded = write.build.definition if write is not None else ""
        if model.materialized in STORED_QUERY_MATERIALIZATIONS:
            self.digest = hashlib.sha256(f"{self._needs_columns} {model.sql.strip()}".encode()).hexdigest()

    def require_recorded_query(self) -> None:
        """Raise `UnwritableError` if dbt will keep a query that isn't the model's, as far as the node knows."""
        model = self._model
        if self._recorded == self.digest or model.dialect == "postgres" or not model.will_keep_stored_query():
            return
        # A `*` in an unknown query lets the relation gain columns.
        if self._recorded or (self._needs_columns and re.search(r"(?<![(/])\*(?!/)", model.sql)):
            raise self._build_error()

    def compare_unrecorded_query(self) -> None:
        """Compare the model's final SQL with a kept query that the node doesn't know, or else warn about that query."""
        model = self._model
        if not model.will_keep_stored_query() or self._recorded == digest_definition(model, self.digest):
            return
        is_same = _has_same_postgresql_definition(model) if model.dialect == "postgres" else None
        if is_same is None and not self._recorded:
            self.digest = ""
            self.warnings.append(
                f"dbt only refreshed the {_get_kind(model)} {model.name}, and Comity doesn't know which SQL defines it."
                f" Its record therefore states that it has rows from earlier runs. {_REBUILD}"
            )
        elif not is_same:
            raise self._build_error()

    def _build_error(self) -> UnwritableError:
        problem = (
            f"The {_get_kind(self._model)} isn't known to have the model's current SQL, and dbt would only"
            " refresh it with its old query."
        )
        return build_unwritable_error(NOT_ENFORCEABLE, problem, _REBUILD)


def digest_definition(model: DbtModel, query_digest: str) -> str:
    """Extend the digest of a model's SQL with the definition that PostgreSQL stores, which plain dbt can replace."""
    if not query_digest or model.dialect != "postgres":
        return query_digest
    name = model.engine.quote_literal(model.name)
    stored = model.engine.run(f"select pg_get_viewdef(to_regclass({name}))")[0][0]
    return hashlib.sha256(f"{query_digest} {stored}".encode()).hexdigest()


def _has_same_postgresql_definition(model: DbtModel) -> bool | None:
    """Have PostgreSQL normalize and compare the two queries, or return `None` if dbt's role isn't allowed to."""
    engine = model.engine
    view = "pg_temp.comity_definition"
    if not engine.run("select has_database_privilege(current_database(), 'temporary')")[0][0]:
        return None
    model.run_pre_hooks()
    engine.run(f"create view {view} as {model.subquery}")
    try:
        queries = (f"pg_get_viewdef({engine.quote_literal(name)}::regclass)" for name in (view, model.name))
        return bool(engine.run(f"select {' = '.join(queries)}")[0][0])
    finally:
        with suppress(Exception):
            engine.run(f"drop view {view}")

"""Checks each dbt model against its permit before and after the model is built.

This module also detects changes to the project's source files, and reports in a results file what was built for each
model.
"""

from __future__ import annotations

import re
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.permit_values import PermitValues
from comity.node.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.node.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS
from comity.protocol.decision_inputs.masked_columns import clear_applied_lists
from comity.protocol.errors import ConfigError
from comity.steps.dbt.built_relation import open_relation, quarantine_relation, restrict_existing_table
from comity.steps.dbt.exports import describe_model_columns, require_no_pii_in_query
from comity.steps.dbt.known_columns import KnownColumns
from comity.steps.dbt.lost_classes import (
    LOST_ROWS_CAUSE,
    require_classified_older_rows,
    withhold_derived_columns,
)
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile
from comity.steps.dbt.restricting import (
    ModelWithholding,
    prepare_warehouse,
    require_supported_permit,
    restrict_model_query,
    uses_python_functions,
)
from comity.steps.dbt.scans import measure_model, plan_scans
from comity.steps.dbt.self_test import SelfTest
from comity.steps.enforcement.column_names import find_allowed_columns
from comity.steps.enforcement.export_checks import require_allowlist
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE, has_value_obligations, needs_pii_scan
from comity.steps.engines.exports import build_skipped_scan_warnings
from comity.steps.engines.postgresql_statistics import clear_statistics
from comity.steps.evidence.dbt_sources import DbtSources
from comity.steps.evidence.measurement import FILE_CLOCK_LAG_NS, is_changed_since
from comity.steps.storage.interfaces import UNBOUND
from comity.steps.tables.formats import UnwritableError, as_sentence, build_unwritable_error


class PermitEnforcer:
    """Enforces the permit of each model during a dbt run, and tracks what has been withheld so far.

    This class implements `ModelEnforcer`. dbt calls it from several threads.
    """

    def __init__(self, plan: DbtPlan) -> None:
        self.excluded_nodes = frozenset(plan.left_out)
        self._plan = plan
        self._results = ModelResultsFile(Path(plan.results))
        self._lock = threading.Lock()
        self._withheld: defaultdict[str, ModelWithholding] = defaultdict(ModelWithholding)
        self._problems: dict[str, CodedReason] = {}
        self._returned: dict[str, ReturnedColumns] = {}
        self._quarantine_tables: dict[str, str] = {}
        self._keeps_older_rows: dict[str, bool] = {}
        """For each model, whether its table has kept rows from earlier runs."""
        self._started_ns = time.time_ns() - FILE_CLOCK_LAG_NS
        self._unchecked = dict(plan.sources.assets)
        self._self_test, self._known_columns = SelfTest(), KnownColumns()
        self._checked_existing_tables = set[str]()
        self._seeds: dict[str, str] = {}
        self._graph: Mapping[str, Any] = {}

    def check_parsed_project(
        self, project: str, graph: Mapping[str, Any], macros: Iterable[tuple[str, str]]
    ) -> str:
        """Check that dbt parsed the same files that the intent lists, and that none of them changed in the meantime.

        The check runs only once. Return a message that describes the problem, or an empty string if there is none.
        """
        self._graph = graph
        planned, self._unchecked = self._unchecked, {}
        if not (models := sorted(planned.keys() & graph["nodes"].keys())):
            return ""
        try:
            current, files = DbtSources(Path(project)), set[str]()
            for model in models:
                approved_lists = [self._plan.sources.lists[at] for at in planned[model]]
                if (lists := current.get_node_file_lists(graph, model)) is None:
                    raise ConfigError(
                        f"dbt compiles {model} from different files than those listed in Dagster's manifest"
                    )
                _require_unchanged_sources(model, lists, approved_lists)
                files.update(lists[1], () if files else lists[0])
                if model.startswith("seed.") and graph["nodes"][model]["package_name"] == current.name:
                    self._seeds[model] = f"{project}/{graph['nodes'][model]['original_file_path']}"
            if added := {path for package, path in macros if package == current.name} - files:
                raise ConfigError(f"{min(added)} was added")
            for path in {file.rpartition("#")[0] or file for file in files}:
                if is_changed_since(
                    str(current.file_locations.get(path, current.root / path)), self._started_ns
                ):
                    raise ConfigError(f"{path} was modified while dbt was reading it")
        except ConfigError as exc:
            cause = _build_code_drift_cause(str(exc))
            self._append_result(ModelResult(models[0], "", 0, "", 0, [], "nothing", [], 0, cause))
            return cause.message
        return ""

    def on_before_build(self, model: DbtModel) -> None:
        """Restrict a model's query to its permit before dbt builds it.

        Each batch of a microbatch model is restricted separately.

        Raises:
            DbtRuntimeError: if the model can't be built under its permit, or if no permit was requested for it.
        """
        if problem := self._plan.stopped.get(model.id):
            self._append_result(ModelResult(model.id, "", 0, "", 0, [], "nothing", [], 0, problem))
            raise model.build_dbt_error(f"Comity: {problem.message}")
        permitted = self._plan.models.get(model.id)
        if permitted is None:
            raise model.build_dbt_error(
                f"{model.id} is not an output of this step, so it has no permit. Let Dagster select the"
                " models with dbt.cli([...], context=context). If the project has changed, run `dbt parse`."
            )
        # Other adapters have their own materializations, which may keep existing rows.
        is_known = model.is_local or model.materialized in STANDARD_MATERIALIZATIONS
        # Only the first batch decides, because a model's later batches always add to the first.
        self._keeps_older_rows.setdefault(
            model.id,
            not is_known
            or model.will_add_to_existing_table()
            or model.reads_itself
            or model.settings.has_foreign_rows,
        )
        if model.id in self._plan.with_lost_rows:
            if model.will_add_to_existing_table():
                raise self._record_refusal(model, LOST_ROWS_CAUSE)
            # This batch replaces the table, so later batches may add to it.
            self._plan.with_lost_rows.remove(model.id)
        try:
            # An export without an allowlist must report its columns first, so that they can be reviewed.
            if permitted.columns or not permitted.has_allowlist:
                require_supported_permit(model, permitted)
                prepare_warehouse(model, permitted, self._self_test)
                plan_scans(model, permitted, self._self_test)
            if permitted.export is not None and model.id not in self._returned:
                self._returned[model.id] = returned = describe_model_columns(model, permitted)
                require_allowlist(permitted, returned.columns)
            if model.id in self._plan.without_digest and not permitted.unbound:
                text = (
                    "The model's table has digest=False, which the policy must allow explicitly. Set"
                    " `unbound = true` in the asset's policy entry."
                )
                raise build_unwritable_error("output_not_bound", text)
            permitted = self._plan.models[model.id] = withhold_derived_columns(
                model, permitted, self._known_columns
            )
            require_classified_older_rows(model, permitted, self._collect_withheld_upstream_columns(model))
            if not _has_restrictions(permitted):
                return
            withheld = restrict_model_query(
                model, replace(permitted, values=self._get_permit_values(model)), self._self_test
            )
            require_no_pii_in_query(model, permitted)
        except UnwritableError as exc:
            raise self._record_refusal(model, exc.cause) from exc
        if model.id not in self._checked_existing_tables:
            self._check_existing_relation(model, permitted)
            self._checked_existing_tables.add(model.id)
        with self._lock:
            totals = self._withheld[model.id]
            totals.columns |= withheld.columns
            totals.rows += withheld.rows

    def _check_existing_relation(self, model: DbtModel, permitted: PermittedOutput) -> None:
        """Make sure that the rows that dbt will keep meet the permit, by restricting them or refusing the model."""
        if model.will_refresh_materialized_view() and (
            violation := open_relation(model).find_violation(permitted)
        ):
            fix = "dbt would only refresh this materialized view. Run dbt with --full-refresh to rebuild it."
            raise self._record_refusal(model, violation, fix)
        if not model.will_add_to_existing_table():
            return
        fix = (
            "Set the withheld columns to null and delete the disallowed rows"
            if model.kind == "snapshot"
            else "Drop the table, or run dbt with --full-refresh"
        )
        is_masked = has_value_obligations(permitted)
        relation = open_relation(model)
        has_withheld = len(relation.get_allowed_columns(permitted)) < len(relation.names)
        if (permitted.obligations or has_withheld) and model.has_hidden_rows():
            text = (
                "Comity cannot check the existing rows, because the table has a row access or masking policy."
            )
            fix = "Move the policy to a view, or set materialized='table'."
            raise self._record_refusal(model, CodedReason(NOT_ENFORCEABLE, message=text), fix)
        if not (violation := relation.find_violation(permitted)):
            return
        if is_masked or not model.is_local:
            raise self._record_refusal(model, violation, f"The existing rows were left unchanged. {fix}.")
        self._quarantine_tables[model.id] = restrict_existing_table(model, permitted)

    def on_after_build(self, model: DbtModel, *, built: bool = True) -> None:
        """Check a built model against its permit, and report the model's digest in the run's results file.

        Raises:
            DbtRuntimeError: if the built table or view contains more than the permit allows, or if every batch of a
                microbatch model was refused.
        """
        permitted = self._plan.models.get(model.id)
        if permitted is None:
            return
        if problem := self._problems.get(model.id):
            raise model.build_dbt_error(f"Comity: {problem.message}")
        if not built:
            return
        # dbt doesn't read a seed file until it loads the seed.
        if model.id in self._seeds and is_changed_since(self._seeds[model.id], self._started_ns):
            raise self._record_refusal(
                model,
                _build_code_drift_cause(f"{self._seeds[model.id]} was modified while dbt was reading it"),
            )
        # The table contains all partitions, so its digest wouldn't match any single partition.
        should_hash = not permitted.partition and model.id not in self._plan.without_digest
        scans = plan_scans(model, permitted, self._self_test)
        with model.read_committed_state():
            relation = open_relation(model, uses_python=uses_python_functions(model, permitted))
            violation, content = None, UNBOUND
            if _has_restrictions(permitted):
                violation = relation.find_violation(replace(permitted, values=self._plan.values))
            if not violation:
                is_restricted = bool(permitted.obligations or self._withheld[model.id].columns)
                content = measure_model(
                    model,
                    relation,
                    permitted,
                    is_restricted=is_restricted,
                    should_hash=should_hash and scans.can_hash,
                )
        if violation:
            raise self._record_refusal(model, violation, quarantine_relation(model, permitted))
        self._known_columns.update(model.name, relation.names)
        withheld = self._withheld[model.id]
        self._append_result(
            ModelResult(
                model.id,
                content.digest,
                content.size,
                content.media_type,
                content.rows,
                list(find_allowed_columns(content.columns, permitted, model.engine.fold_case).values()),
                content.bound_by,
                sorted(withheld.columns),
                withheld.rows,
                set_aside=self._quarantine_tables.get(model.id, ""),
                dataset=model.dataset,
                keeps_rows=self._keeps_older_rows.get(model.id, False),
                warnings=[
                    *clear_statistics(model.name, relation, permitted),
                    *(
                        scans.warnings
                        or build_skipped_scan_warnings(model.engine, list(relation.names), permitted)
                    ),
                ],
                returned=self._returned.get(model.id),
            )
        )

    def explain_error(self, model: DbtModel, error: Exception) -> str:
        """Explain how a permit may have caused a dbt error, or return an empty string if there is no explanation.

        The explanation lists the columns that appear in the error and that were withheld from the model or its parents.
        """
        if model.id in self._problems:
            return ""
        # A unit test depends on the model that it tests, but its fixtures have the columns of that model's inputs.
        parents = (
            sorted(find_dbt_ancestors(self._graph, model.parents)) if model.is_unit_test else model.parents
        )
        with self._lock:
            built = self._results.read_latest()
            withheld = {parent: built[parent].columns_withheld for parent in parents if parent in built}
            if model.id in self._withheld:
                withheld[model.id] = sorted(self._withheld[model.id].columns)
        hints = [
            f"the permit for {self._plan.models[name].asset} withholds column {column!r}"
            for name, columns in withheld.items()
            for column in columns
            if re.search(rf"\b{re.escape(column)}\b", str(error), re.IGNORECASE)
        ]
        permitted = self._plan.models.get(model.id)
        if permitted is not None and permitted.columns and model.reads_itself and "column" in str(error):
            hints.append(
                f"{permitted.asset} reads its own table, which contains only the columns that its permit"
                " allows"
            )
        is_changed = withheld.get(model.id) or (permitted is not None and has_value_obligations(permitted))
        if is_changed and "constraint" in str(error).lower():
            hints.append(
                "a withheld or masked column may violate a constraint. If so, remove that constraint. A"
                " failed build leaves any existing table in place, including the protected values that it"
                " contains"
            )
        return "; ".join(hints)

    def _get_permit_values(self, model: DbtModel) -> PermitValues | None:
        """Return the pseudonym keys and filter lists that are needed to apply a model's permit.

        The result also says which filter lists were already applied upstream. If any upstream table has kept rows from
        earlier runs, no list is marked as applied, because those rows may not have been filtered.
        """
        values = self._plan.values
        if values is None or not any(
            map(self._keeps_older_rows.get, find_dbt_ancestors(self._graph, model.parents))
        ):
            return values
        earlier = {
            asset: replace(history, replaced=clear_applied_lists(history.replaced))
            for asset, history in values.earlier.items()
        }
        return replace(values, earlier=earlier)

    def _collect_withheld_upstream_columns(self, model: DbtModel) -> set[str]:
        """Return the columns that this run has withheld from the ancestors of an incremental model or snapshot."""
        if not model.is_incremental_or_snapshot:
            return set()
        with self._lock:
            withheld = {name: set(part.columns) for name, part in self._withheld.items() if part.columns}
        ancestors = find_dbt_ancestors(self._graph, model.parents) if withheld else ()
        return {column for name in ancestors for column in withheld.get(name, ())}

    def _record_refusal(self, model: DbtModel, cause: CodedReason, *more: str) -> Exception:
        asset = self._plan.models[model.id].asset
        message = " ".join([f"{asset}: {as_sentence(cause.message)}", *more])
        problem = CodedReason(cause.code, {"asset": asset, **cause.parameters}, message=message)
        with self._lock:
            known = self._problems.setdefault(model.id, problem)
        if known is problem:
            refused = ModelResult(model.id, "", 0, "", 0, [], "nothing", [], 0, problem)
            self._append_result(replace(refused, returned=self._returned.get(model.id)))
        return model.build_dbt_error(f"Comity: {problem.message}")

    def _append_result(self, built: ModelResult) -> None:
        with self._lock:
            self._results.append(built)


def _require_unchanged_sources(
    model: str, lists: list[dict[str, str]], approved_lists: list[dict[str, str]]
) -> None:
    for files in lists:
        if files not in approved_lists:
            changed = [
                path for path in files if all(known.get(path) != files[path] for known in approved_lists)
            ]
            raise ConfigError(
                f"{changed[0]} has changed" if changed else f"a source file of {model} was removed"
            )


def _build_code_drift_cause(change: str) -> CodedReason:
    fix = "Run `dbt parse`, reload the definitions, and start a new run."
    return CodedReason(
        "context_drifted",
        message=(
            f"The dbt project has changed since Comity hashed it for this step: {as_sentence(change)} {fix}"
        ),
    )


def _has_restrictions(permitted: PermittedOutput) -> bool:
    """Check whether a permit has any restriction that a built dbt model could violate."""
    return bool(
        permitted.columns or permitted.obligations or permitted.withheld_keys or needs_pii_scan(permitted)
    )

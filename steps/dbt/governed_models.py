"""Checks each dbt model against its permit before and after the model is built.

This module also detects changes to the project's source files, and reports in a results file what was built for each
model.
"""

from __future__ import annotations

import re
import threading
import time
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from comity.node.client import CodedReason, PermittedOutput
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.permit_values import PermitValues
from comity.node.sql_tracing.dbt_manifest import find_dbt_ancestors
from comity.protocol.bodies.engine_media_types import VIEW_SUFFIX
from comity.protocol.decision_inputs.masked_columns import clear_applied_lists
from comity.protocol.errors import ConfigError
from comity.steps.dbt.exports import describe_model_columns, require_no_pii_in_query
from comity.steps.dbt.internals import DbtModel
from comity.steps.dbt.lost_classes import require_classified_older_rows, withhold_derived_columns
from comity.steps.dbt.plan import DbtPlan, ModelResult, ModelResultsFile
from comity.steps.dbt.relation_content import measure_relation
from comity.steps.dbt.restricting import (
    ModelWithholding,
    needs_python_functions,
    require_adapter_support,
    restrict_model_query,
)
from comity.steps.enforcement.checking import find_permit_violation
from comity.steps.enforcement.column_names import find_allowed_columns, resolve_count_obligations
from comity.steps.enforcement.export_checks import require_allowlist
from comity.steps.enforcement.obligations import needs_pii_scan
from comity.steps.engines.contents import EngineRows
from comity.steps.engines.exports import build_skipped_scan_warnings
from comity.steps.engines.postgresql_statistics import clear_statistics
from comity.steps.engines.restricting import remove_small_groups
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
        is_known = model.has_direct_driver or model.materialized in ("table", "view", "seed", "incremental")
        # Only the first batch decides, because a model's later batches always add to the first.
        self._keeps_older_rows.setdefault(
            model.id, not is_known or model.will_add_to_existing_table() or model.reads_itself
        )
        try:
            if permitted.export is not None and model.id not in self._returned:
                self._returned[model.id] = returned = describe_model_columns(model, permitted)
                require_allowlist(permitted, returned.columns)
            require_adapter_support(model, permitted)
            if model.id in self._plan.without_digest and not permitted.unbound:
                text = (
                    "The model's table has digest=False, which the policy must allow explicitly. Set"
                    " `unbound = true` in the asset's policy entry."
                )
                raise build_unwritable_error("output_not_bound", text)
            permitted = self._plan.models[model.id] = withhold_derived_columns(model, permitted)
            require_classified_older_rows(model, permitted, self._collect_withheld_upstream_columns(model))
            if not _has_restrictions(permitted):
                return
            withheld = restrict_model_query(model, replace(permitted, values=self._get_permit_values(model)))
            require_no_pii_in_query(model, permitted)
        except UnwritableError as exc:
            raise self._record_refusal(model, exc.cause) from exc
        if model.will_add_to_existing_table() and (violation := _find_permit_violation(model, permitted)):
            if not model.has_direct_driver:
                reason = f"Comity cannot modify existing rows with the dbt {model.dialect} adapter."
                raise self._record_refusal(
                    model, violation, reason, "Drop the table, or run dbt with --full-refresh."
                )
            self._quarantine_tables[model.id] = _restrict_existing_table(model, permitted)
        if model.will_refresh_materialized_view() and (violation := _find_permit_violation(model, permitted)):
            fix = "dbt would only refresh this materialized view. Run dbt with --full-refresh to rebuild it."
            raise self._record_refusal(model, violation, fix)
        with self._lock:
            totals = self._withheld[model.id]
            totals.columns |= withheld.columns
            totals.rows += withheld.rows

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
        with model.read_committed_state():
            relation = BuiltRelation(model)
            violation = _find_permit_violation(model, replace(permitted, values=self._plan.values))
            content = UNBOUND
            if not violation:
                content = measure_relation(
                    model.engine, model.name, should_hash=should_hash, can_load=model.has_direct_driver
                )
        if violation:
            raise self._record_refusal(model, violation, _quarantine_relation(model, permitted))
        if content.media_type and needs_pii_scan(permitted) and model.materialized.endswith("view"):
            content = replace(content, media_type=content.media_type + VIEW_SUFFIX)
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
                    *build_skipped_scan_warnings(model.engine, list(relation.names), permitted),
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
        with self._lock:
            built = self._results.read_latest()
            withheld = {parent: built[parent].columns_withheld for parent in model.parents if parent in built}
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
        is_changed = withheld.get(model.id) or (permitted is not None and needs_python_functions(permitted))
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
        with self._lock:
            withheld = {name: set(part.columns) for name, part in self._withheld.items() if part.columns}
        ancestors = (
            find_dbt_ancestors(self._graph, model.parents)
            if withheld and model.is_incremental_or_snapshot
            else ()
        )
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


def _quarantine_relation(model: DbtModel, permitted: PermittedOutput) -> str:
    """Move aside a built relation that violates its permit, and return a message that describes what remains."""
    if not model.has_direct_driver:
        quarantine_table, outcome = (
            model.back_up_and_restrict_table((), ""),
            "There is no longer a table with the model's name.",
        )
    elif needs_python_functions(permitted):
        # In a masked table, there is no way to tell which rows a hook added, so delete them all.
        quarantine_table, outcome = (
            model.back_up_and_restrict_table((), f"delete from {model.name}"),
            "The model's table is now empty.",
        )
    else:
        quarantine_table, outcome = (
            _restrict_existing_table(model, permitted),
            "The model's table now contains only the permitted data.",
        )
    return (
        f"The unrestricted data was moved to {quarantine_table}. {outcome}"
        if quarantine_table
        else "The view was dropped."
    )


def _restrict_existing_table(model: DbtModel, permitted: PermittedOutput) -> str:
    """Back up a dbt model's existing table, and then remove from the original whatever the permit withholds.

    Return the name of the backup table. If the model is a view, drop the view instead and return an empty string.
    """
    relation = BuiltRelation(model)
    filled, removal = relation.list_non_empty_columns(relation.names), ""
    # Small groups can be identified only by columns that have values.
    obligations = [
        narrowed
        for obligation in resolve_count_obligations(relation.names, permitted)
        if (narrowed := obligation.project_onto_columns(filled))
    ]
    if obligations:
        removal = f"delete from {model.name} as comity_old"
        rows = f"(select {model.row_id} as comity_row, * from {model.name})"
        # If removing small groups doesn't converge, delete every row.
        with suppress(UnwritableError):
            kept_rows = remove_small_groups(
                model.engine, rows, model.engine.get_column_types(rows), obligations, for_view=True
            )
            same = f"comity_kept.comity_row = comity_old.{model.row_id}"
            removal += f" where not exists (select 1 from {kept_rows} as comity_kept where {same})"
    return model.back_up_and_restrict_table(relation.list_columns_to_clear(permitted), removal)


def _has_restrictions(permitted: PermittedOutput) -> bool:
    """Check whether a permit has any restriction that a built dbt model could violate."""
    return bool(
        permitted.columns or permitted.obligations or permitted.withheld_keys or needs_pii_scan(permitted)
    )


def _find_permit_violation(model: DbtModel, permitted: PermittedOutput) -> CodedReason | None:
    """Return the way in which a model's built relation violates its permit, or `None` if it complies.

    A violation is possible because the table may predate the permit, or a hook may have added data.
    """
    with model.engine.translate_errors(f"Cannot check {model.name}", hide_values=bool(permitted.obligations)):
        return (
            find_permit_violation(BuiltRelation(model), permitted) if _has_restrictions(permitted) else None
        )


class BuiltRelation(EngineRows):
    """The table or view that dbt built for a model, wrapped so that it can be checked against a permit.

    The metadata columns that dbt adds to a snapshot are always allowed, even if the permit doesn't list them.
    """

    def __init__(self, model: DbtModel) -> None:
        super().__init__(model.engine, model.name, "added_to")
        self._dbt_columns = model.snapshot_meta_columns

    def get_allowed_columns(self, permitted: PermittedOutput) -> dict[str, str]:
        dbt_columns = {name: "" for name in self.names if self.fold_name(name) in self._dbt_columns}
        return dbt_columns | super().get_allowed_columns(permitted)

    def require_columns_absent(self, names: Sequence[str]) -> None:
        """Raise an error if any of the given columns, which the permit withholds, contains a non-null value.

        A column that contains only nulls always passes. Its type isn't checked, because a dbt contract or an existing
        table may dictate the type.
        """
        super().require_columns_absent(self.list_non_empty_columns(names))

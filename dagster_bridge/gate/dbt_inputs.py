"""Inspects the live tables of the dbt models that a Python step uploads, or may read from an unrecorded relation.

An upload step returns no table, so it relies entirely on its inputs. Their records can't show that a plain `dbt build`
has replaced a table since, or that the step reads the table of another dbt target.
"""

from __future__ import annotations

import shlex
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

import dagster as dg

from comity.dagster_bridge.gate.hashed_deps import list_uploaded_inputs
from comity.dagster_bridge.introspection.dbt_projects import DbtAsset
from comity.dagster_bridge.introspection.dbt_tables import DbtTables
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.node.client import CodedReason, NodeError, PermittedOutput
from comity.node.client.adoption_schemas import InspectionResult
from comity.node.client.relation_schemas import InputRelation, RelationsRequest
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import InspectionStatus, PartitionName
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.steps.dbt.live_tables import LiveTable, get_manifest_relation
from comity.steps.dbt.relation_rules import describe_changed_table, describe_other_relation
from comity.steps.dbt.step_plan import fetch_step_relations
from comity.steps.enforcement.existing_data import check_provable_obligations, is_restriction_checked
from comity.steps.enforcement.obligations import NOT_ENFORCEABLE
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.lifecycle.errors import ReadRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput
from comity.steps.tables.formats import UnwritableError, as_sentence


def verify_dbt_inputs(
    step: StepLifecycle,
    context: StepExecutionContext,
    definitions: dg.Definitions,
    keys: Sequence[dg.AssetKey],
) -> None:
    """Inspect the dbt models among a step's governed inputs, where the step's safety depends on their tables.

    Raises:
        `ReadRefused`: if a table violates its permit, differs from its record, or isn't the one that was recorded.
    """
    with ExitStack() as stack:
        tables = DbtTables(definitions, stack, context)
        uploaded = list_uploaded_inputs(step, context, keys)
        models = {tables.assets[key].name: tables.assets[key] for key in keys if key in tables.assets}
        inspection = _InputInspection(step, tables, context.log)
        names = [
            PartitionName(spec.asset, spec.partition) for spec in step.request.inputs if spec.asset in models
        ]
        for recorded in inspection.fetch_inputs(names):
            asset = models[recorded.asset]
            relation = recorded.relation
            inspection.inspect_hashed_tables(recorded)
            if recorded.digest and (recorded.asset, recorded.partition) in step.reads:
                continue
            is_suspect = relation is not None and not recorded.can_describe(
                get_manifest_relation(asset, relation.warehouse)
            )
            if asset.spec.key in uploaded or is_suspect:
                inspection.inspect_input(asset, recorded)


@dataclass
class _InputInspection:
    step: StepLifecycle
    tables: DbtTables
    log: dg.DagsterLogManager
    warnings: set[str] = field(default_factory=set[str])
    visited: set[dg.AssetKey] = field(default_factory=set[dg.AssetKey])
    hashed: set[str] = field(default_factory=set[str])

    def fetch_inputs(self, names: Collection[PartitionName]) -> list[InputRelation]:
        return fetch_step_relations(self.step, RelationsRequest(inputs=list(names), with_permits=True)).inputs

    def inspect_input(self, asset: DbtAsset, recorded: InputRelation) -> None:
        """Check every table of an input that the step may read, and count a matching hash as a verified read."""
        proven = self._inspect_model(asset, recorded)
        if proven and all(table.content.digest == recorded.digest for table in proven):
            self.step.read_input(
                ProjectStoreInput(asset.name, lambda _: (proven[0].content, UNREAD)), recorded.partition
            )

    def inspect_hashed_tables(self, recorded: InputRelation) -> None:
        """Refuse an input if it is, or shows, a partitioned table that has changed since its last recorded build."""
        models = (
            {asset.name: asset for asset in self.tables.assets.values()} if recorded.hashed_tables else {}
        )
        for write in recorded.hashed_tables:
            relation = write.build.relation
            if write.asset not in models or relation.key in self.hashed:
                continue
            self.hashed.add(relation.key)
            asset = models[write.asset]
            table = self.tables.open_table(asset, relation, self.tables.find_target(asset, relation))
            try:
                if table.description.error:
                    raise EngineFailedError(table.description.error)  # handled like a later failure
                if table.content.digest == write.build.table_digest:
                    continue
            except EngineFailedError as exc:
                self._warn(f"Could not check {relation.name}, so {recorded.asset} is read unverified. {exc}")
                continue
            # A Python step holds no lease, so a governed build may have started in the meantime.
            current = self.fetch_inputs([PartitionName(recorded.asset, recorded.partition)])
            if any(write in each.hashed_tables for each in current):
                raise self._build_error("content_changed", recorded, describe_changed_table(write.asset))

    def _inspect_model(self, asset: DbtAsset, recorded: InputRelation) -> list[LiveTable]:
        """Check a model's tables, and return them if hashes prove all of those that the step is expected to read."""
        built = recorded.relation
        target = self.tables.find_target(asset, recorded.relation)
        own = self.tables.open_table(asset, None, target)
        # If dbt didn't start, only the names can be compared.
        relation = get_manifest_relation(asset, own.relation.warehouse or (built.warehouse if built else ""))
        named, latest = (self.tables.open_table(asset, each, target) for each in (relation, built))
        candidates = dict.fromkeys((own, named) if own.description.relation else (named,))
        expected = [table for table in candidates if not table.description.is_missing]
        expected = expected or (list(candidates) if latest.description.error else [latest])
        proven = [table for table in expected if self._inspect_table(table, recorded)]
        if latest not in expected and not latest.description.error:
            # The step may read this table too, but a swap or another tenant's build may have changed its hash.
            with suppress(EngineFailedError):
                self._check_rows(latest, recorded)
        if proven != expected and recorded.restrictions:
            self._inspect_parents(asset, recorded.partition)
        return proven if proven == expected else []

    def _inspect_parents(self, asset: DbtAsset, partition: str) -> None:
        """Check the upstream models whose masks and filters an unhashed model relies on."""
        keys = {dependency.asset_key for dependency in asset.spec.deps} - self.visited
        self.visited |= keys
        parents = {
            self.tables.assets[key].name: self.tables.assets[key] for key in keys & self.tables.assets.keys()
        }
        for recorded in self.fetch_inputs(
            [PartitionName(name, key) for name in sorted(parents) for key in {"", partition}]
        ):
            if recorded.restrictions:
                self._inspect_model(parents[recorded.asset], recorded)

    def _inspect_table(self, table: LiveTable, recorded: InputRelation) -> bool:
        """Check one table, and return whether a hash shows that it is exactly what a governed build wrote."""
        earlier = recorded.find_earlier_build(table.relation)
        is_described = recorded.can_describe(table.relation)
        name = table.relation.name
        expected = (earlier.digest if earlier else recorded.digest) if is_described else ""
        try:
            if table.description.error:
                raise EngineFailedError(table.description.error)  # handled like a later failure
            digest = table.content.digest if recorded.digest or expected else None
            is_match = digest in (recorded.digest, expected)
            unchecked = [] if is_match else self._check_rows(table, recorded)
        except EngineFailedError as exc:
            if not is_described:
                raise self._build_mismatch(table, recorded, f"can't be checked. {as_sentence(exc)}") from None
            self._warn(f"Could not check {name}, so {recorded.asset} is read unverified. {exc}")
            return False
        if digest == recorded.digest:
            return True
        if not is_described and (unchecked or earlier):
            raise self._build_mismatch(table, recorded, "has no equivalent record.")
        is_other_content = not is_match and bool(expected) and table.description.is_table
        if is_other_content and digest != recorded.previous_digest:
            raise self._report(recorded, "changed", f"The content hash of {name} differs from its record.")

        # The node compares only the latest record with the lists.
        has_lists = any(restriction.code in LIST_FILTERS for restriction in recorded.restrictions)
        if is_other_content:
            text = f"{name} contains the previous version of {recorded.asset}, as it does after a blue/green swap."
            if has_lists:
                text += f" It may have been filtered with an older list. Materialize {recorded.asset} again."
                raise self._build_error("relation_mismatch", recorded, text)
            self._warn(text)
        if recorded.is_elsewhere(table.relation):
            if has_lists:
                raise self._build_mismatch(table, recorded, "may have been filtered with an older list.")
            self._warn(
                f"{describe_other_relation(recorded, table.relation)} The second table passed its check."
            )
        if unchecked:
            self._warn(f"No content hash verifies {name}, and its rows can't prove {', '.join(unchecked)}.")
        return is_match

    def _check_rows(self, table: LiveTable, recorded: InputRelation) -> list[str]:
        """Check a table against the permits of an input's record, and describe whatever its rows can't prove."""
        unchecked = [] if recorded.permits else ["its permit, which the node no longer stores"]

        def check(permitted: PermittedOutput) -> None:
            unchecked.extend(table.check(permitted).unchecked)

        for permitted in map(self.step.exports.apply_local_settings, recorded.permits):
            try:
                unchecked += check_provable_obligations(check, permitted)
            except UnwritableError as exc:
                if exc.cause.code != NOT_ENFORCEABLE:
                    raise self._report(recorded, "violates", exc.problem, table) from None
                unchecked.append(f"its permit ({exc.problem})")
        inherited = (
            each
            for each in recorded.restrictions
            if not any(is_restriction_checked(each, permit) for permit in recorded.permits)
        )
        return list(
            dict.fromkeys(
                (*unchecked, *(f"an upstream `{get_setting_name(each.code)}`" for each in inherited))
            )
        )

    def _report(
        self, recorded: InputRelation, status: InspectionStatus, reason: str, table: LiveTable | None = None
    ) -> ReadRefused:
        """Have the node display a failed inspection, and return the step's error."""
        alternative = ""
        if table is not None and recorded.is_elsewhere(table.relation):
            alternative = f" {_explain_manifest_fix(recorded)}"
            reason += f" {describe_other_relation(recorded, table.relation)}"
        result = InspectionResult(recorded.asset, status, recorded.partition, recorded.actuation, reason)
        # A worker's token may not cover its inputs.
        with suppress(NodeError):
            StoredDataClient(self.step.client).report_inspections([result])
        fix = (
            f"dbt may have run without Comity. Materialize {recorded.asset} into that table, with --full-refresh"
            " if it is incremental."
        )
        return self._build_error("content_changed", recorded, f"{reason} {fix}{alternative}")

    def _build_mismatch(self, table: LiveTable, recorded: InputRelation, problem: str) -> ReadRefused:
        text = (
            f"{describe_other_relation(recorded, table.relation)} The second table {problem} Materialize"
            f" {recorded.asset} into it. {_explain_manifest_fix(recorded)}"
        )
        return self._build_error("relation_mismatch", recorded, text)

    def _build_error(self, code: str, recorded: InputRelation, text: str) -> ReadRefused:
        cause = CodedReason(code, {"asset": recorded.asset}, message=text)
        return ReadRefused(
            f"Step {self.step.name} can't rely on {recorded.asset}. {text}", [cause], self.step.response
        )

    def _warn(self, text: str) -> None:
        if text not in self.warnings:
            self.warnings.add(text)
            self.log.warning("Comity: %s", text)


def _explain_manifest_fix(recorded: InputRelation) -> str:
    target = shlex.quote(recorded.relation.target if recorded.relation else "TARGET")
    return (
        "If this step reads the latest version's table instead, create Dagster's manifest with `dbt parse --target"
        f" {target}`, and set that target on the DbtCliResource."
    )

"""Decides which models `comity dbt clone` may copy into a preview's schema.

A clone gets no permit and no record, so it must be a copy of a table that already complies with the policy, and must
not replace a table that a record describes. `steps/dbt/input_versions.py` checks a clone when a model reads it.
"""

from __future__ import annotations

import copy
from contextlib import ExitStack
from typing import Any, Final

from comity.node.client import CodedReason, NodeError
from comity.node.client.relation_schemas import InputRelation, RelationsRequest
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import BLOCKING_GAPS, PartitionName, Relation
from comity.protocol.errors import ConfigError
from comity.steps.dbt.built_relation import open_relation
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.relation_content import hash_model_table
from comity.steps.dbt.relation_rules import RelationRules, describe_other_relation
from comity.steps.dbt.relations import identify_relation, point_node_at, resolve_attached_relation
from comity.steps.dbt_command.builds import build_refusal
from comity.steps.dbt_command.decision import CommandOptions, find_preview, request_permits
from comity.steps.dbt_command.deferral import DbtDeferral
from comity.steps.dbt_command.task import DbtTask
from comity.steps.enforcement.existing_data import check_provable_obligations
from comity.steps.engines.engine_base import EngineFailedError
from comity.steps.evidence.measurement import CodeMeasurement
from comity.steps.lifecycle.errors import StepError
from comity.steps.node_access.governed_assets import fetch_governed_assets
from comity.steps.node_access.node_location import create_node_client
from comity.steps.tables.formats import UnwritableError

CLONE_REFUSAL: Final = (
    "Cannot run `dbt clone` outside a preview, because it copies tables without recording them. Use `comity dbt"
    " build`, or set COMITY_PREVIEW."
)
_UPDATABLE_VIEW_SQL: Final = """
select pg_get_viewdef(oid) from pg_class
where oid = to_regclass({name}) and relkind = 'v' and pg_relation_is_updatable(oid, false) <> 0
"""
_READ_ONLY_VIEW_SQL: Final = (
    "begin; create or replace view {name} as select * from ({query}) as original; commit"
)
"""PostgreSQL doesn't pass writes through a view of a subquery."""


class CloneCheck:
    """The checks of one `dbt clone` command. dbt calls `find_stop` from several threads.

    Raises:
        `ConfigError`: if the command isn't in an active preview, or the node can't be reached.
    """

    def __init__(
        self,
        task: DbtTask,
        deferral: DbtDeferral,
        code: CodeMeasurement,
        options: CommandOptions,
        stack: ExitStack,
    ) -> None:
        if not (preview := find_preview(options.credential)):
            raise ConfigError(CLONE_REFUSAL)
        self._task = task
        self._is_full_refresh = deferral.is_full_refresh
        self._sources = deferral.relations
        names = task.project.list_names(task.relations)
        request = RelationsRequest(
            names, list(map(PartitionName, names)), realm=preview, with_permits=True, with_gaps=True
        )
        # Like a test, a clone only reads its models. Its lease makes the jobs that write them wait.
        reader = copy.copy(task)
        reader.relations = {}
        reader.tests = {model: model for model in task.relations}
        try:
            step = request_permits(reader, code, options, stack) if names else None
            client = step.client if step else create_node_client(options.node)
            known = fetch_relations(client, request)
            self._governed = fetch_governed_assets(client)
        except (NodeError, StepError) as exc:
            raise ConfigError(f"Cannot clone the selected models. {exc}") from exc
        # The node has already limited a worker to the environments of its token or workload.
        if not (known.is_active_preview or client.is_worker):
            raise ConfigError(
                f"Cannot clone into {preview}, which isn't active. Run `comity preview start` first."
            )
        self._rules = RelationRules(known)
        self._recorded = {recorded.asset: recorded for recorded in known.inputs}

    def find_stop(self, node: Any) -> StepError | None:
        """Return the reason why dbt must not clone one of its nodes, or `None` if it may."""
        destination = self._task.relations.get(node.unique_id)
        if destination is None or node.defer_relation is None:
            return None
        if cause := self._rules.find_preview_problem(destination):
            return build_refusal(cause)
        adapter = self._task.adapter
        with adapter.connection_named(node.unique_id):
            if not self._is_full_refresh and DbtModel(adapter, node, {}).get_relation():
                return None
            problem = self._explain_destination(destination) or self._explain_source(node)
        if not problem:
            return None
        message = f"Cannot clone {node.name}. {problem} Build the model in the preview, or pass --exclude {node.name}."
        return build_refusal(CodedReason("relation_mismatch", message=message))

    def make_read_only(self, node: Any) -> None:
        """Keep hooks from writing through a clone. On PostgreSQL it is a view, which passes writes to the original."""
        adapter = self._task.adapter
        if adapter.type() != "postgres" or node.unique_id not in self._task.relations:
            return
        with adapter.connection_named(node.unique_id):
            model = DbtModel(adapter, node, {})
            name = model.engine.quote_literal(model.name)
            for query in model.engine.fetch_first_column(_UPDATABLE_VIEW_SQL.format(name=name)):
                adapter.execute(_READ_ONLY_VIEW_SQL.format(name=model.name, query=query.rstrip(";")))

    def _explain_destination(self, destination: Relation) -> str:
        if any(destination.is_same(source) for source in self._sources):
            return f"{destination.name} is one of the tables in the --state manifest."
        if self._rules.is_protected(destination):
            return f"{destination.name} is a protected table."
        return ""

    def _explain_source(self, node: Any) -> str:
        asset = self._task.project.tables[node.unique_id].asset
        if not self._governed.is_any_enforced([asset]):
            return ""
        recorded = self._recorded.get(asset)
        if recorded is None or recorded.relation is None:
            return f"The node has no record of the table of {asset}."
        source = identify_relation(self._task.adapter, node.defer_relation)
        source = resolve_attached_relation(self._task.adapter, source, recorded.relation)
        if recorded.is_elsewhere(source):
            return describe_other_relation(recorded, source)
        if not (recorded.is_valid and BLOCKING_GAPS.isdisjoint(recorded.gaps)):
            return f"The latest version of {asset} is blocked, or doesn't meet the current policy."
        if not (recorded.is_protected or recorded.restrictions):
            return ""
        model = DbtModel(self._task.adapter, point_node_at(node, source), {})
        return _explain_changed_table(
            model, recorded, is_view=node.defer_relation.config.materialized == "view"
        )


def _explain_changed_table(model: DbtModel, recorded: InputRelation, *, is_view: bool) -> str:
    """Explain why a protected table may have been replaced since its record, for example by plain dbt."""
    if recorded.digest and not is_view:
        content = hash_model_table(model)
        return (
            "" if content and content.digest == recorded.digest else f"{model.name} doesn't match its record."
        )
    try:
        with (
            model.engine.translate_errors(f"Cannot read {model.name}", hide_values=True),
            model.read_committed_state(),
        ):
            for permitted in recorded.permits:
                check_provable_obligations(open_relation(model, origin="older").require_permitted, permitted)
    except (UnwritableError, EngineFailedError) as exc:
        return f"{model.name} doesn't prove its permit: {exc}"
    return ""

"""Defines `pooled_asset`, which stores a pooled query's result as an asset using one of Comity's IO managers."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

import dagster as dg

from comity.dagster_bridge.gate.engine_tables import TRIAL_RESOURCE_KEY
from comity.dagster_bridge.gate.failures import raise_as_dagster_failures, to_dagster_failure
from comity.dagster_bridge.gate.gate import Gate
from comity.dagster_bridge.gate.governed_step import BOUND, CONTENT
from comity.dagster_bridge.gate.lost_writes import RECORD
from comity.dagster_bridge.gate.output_stores import get_output_manager
from comity.dagster_bridge.introspection.internals import (
    StepExecutionContext,
    add_partition_metadata,
    get_current_step,
    get_op_gate,
)
from comity.dagster_bridge.introspection.pooling_ops import is_pooled_op, register_pooled_function
from comity.dagster_bridge.introspection.project_io_managers import PickledValueStore, build_output_context
from comity.dagster_bridge.introspection.purposes import PURPOSE_KEY
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id, list_output_partitions
from comity.dagster_bridge.io_managers.governed_io_manager import GovernedIOManager
from comity.dagster_bridge.ungoverned_tests import is_in_test_mode
from comity.node.client import CodedReason
from comity.node.client.local_node import LocalNode
from comity.node.launching.ticket_tags import read_ticket_from_tags
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import StepDeferred, StepRefused
from comity.steps.lifecycle.permit_requests import validate_wait_max
from comity.steps.storage.interfaces import AssetPartition
from comity.steps.tables.formats import as_sentence

if TYPE_CHECKING:
    from comity.steps.pooling.requester import PoolOptions, PoolResult

QUESTION: Final = "comity/question"
"""Materialization metadata for a pooled asset. The ID of the pooled query."""
SITES: Final = "comity/sites"
"""Materialization or failure metadata for a pooled asset. The status of each site, such as `answered` or `waits`."""
CUTS: Final = "comity/cuts"
"""Materialization metadata for a pooled asset. The date of each site's data cut, or null if the site has no data
cut."""

_SUPPORTED_ASSET_OPTIONS: Final = (
    "automation_condition", "code_version", "deps", "description", "group_name", "key_prefix", "kinds", "metadata",
    "op_tags", "owners", "pool", "retry_policy", "tags",
)  # fmt: skip


def pooled_asset(  # every option is keyword-only and has a default
    name: str,
    sql: str,
    *,
    sites: Sequence[str] = (),
    partial: bool = False,
    by_site: bool = False,
    purpose: str = "",
    coalition: str = "",
    wait_max_s: float | None = None,
    io_manager_key: str = "io_manager",
    **options: Any,
) -> dg.AssetsDefinition:
    """Create an asset that contains the result of a pooled query.

    ```python
    by_ward = pooled_asset("by_ward", "SELECT ward, count(*) AS visits FROM visits GROUP BY ALL")
    resources = {"io_manager": GovernedFilesIOManager(base="data")}
    defs = govern(dg.Definitions(assets=[by_ward], resources=resources))
    ```

    The sites that respond become owners of this asset and of everything downstream of it. Pass the asset to `govern`
    along with your other assets.

    If a site hasn't responded, the step fails with `StepDeferred`, and a retry collects any responses that have arrived
    since. The step is refused if it runs in a preview, on a local node, or with a launch ticket.

    Args:
        name: The name of the asset.
        sql: A single SELECT statement on one offered table.
        sites: The members to query. Defaults to all members that offer the table. Sites that you list here appear as
            upstream dependencies in Dagster's asset graph.
        partial: Whether to continue without the sites that don't respond. If a site is missing, no aggregate is exact.
        by_site: Whether to also include rows with each site's own aggregates.
        purpose: The query's purpose. Defaults to the purpose set by the run, by `govern`, or by the node.
        coalition: The name of the coalition to query, if more than one defines the table.
        wait_max_s: How many seconds to wait for pending or offline sites. Defaults to the value passed to `govern`.
        io_manager_key: The key of a `GovernedFilesIOManager` or a `GovernedDuckDBIOManager`.
        options: Additional arguments for `dg.asset`, such as `group_name` and `retry_policy`. Inputs and partitions are
            not supported.

    Raises:
        ConfigError: An argument is invalid.
    """
    if isinstance(sites, str):
        raise ConfigError(f"`sites` must be a list of members. Use sites=[{sites!r}].")
    if unknown := options.keys() - _SUPPORTED_ASSET_OPTIONS:
        raise ConfigError(
            f"pooled_asset() does not accept `{min(unknown)}`. The supported asset options are:"
            f" {', '.join(_SUPPORTED_ASSET_OPTIONS)}."
        )
    validate_wait_max(wait_max_s or 0.0)
    members = sorted(set(sites))

    def run_pooled_query() -> Any:
        from comity.steps.pooling.requester import PoolOptions

        with raise_as_dagster_failures():
            try:
                _materialize_pooled_result(PoolOptions(sql, members, partial, by_site), coalition, wait_max_s)
            except ConfigError as exc:
                cause = CodedReason("config_wrong", message=str(exc))
                raise StepRefused(f"Cannot run the pooled query for {name}: {exc}", [cause]) from exc
        # Because the result has no value, Dagster doesn't call the IO manager.
        return dg.MaterializeResult[Any]()

    # Dagster 1.12 doesn't allow dots in a dependency's key.
    site_keys = (dg.AssetKey([re.sub(r"\W", "_", site), "answers"]) for site in members)
    metadata: Mapping[str, Any] = options.get("metadata") or {}
    options["deps"] = [*site_keys, *(options.get("deps") or ())]
    options["metadata"] = {**metadata, PURPOSE_KEY: purpose} if purpose else metadata
    sites_text = ", ".join(members) or "all sites that offer the table"
    options.setdefault("description", f"Pooled from {sites_text}.\n\n```sql\n{sql}\n```")
    define: Any = dg.asset
    asset: dg.AssetsDefinition = define(name=name, io_manager_key=io_manager_key, **options)(
        register_pooled_function(run_pooled_query)
    )
    return asset


def _materialize_pooled_result(request: PoolOptions, coalition: str, wait_max_s: float | None) -> None:
    """Run a pooled query with the options passed to `govern`, and store the result as the current step's asset."""
    context = get_current_step()
    if context is None or is_in_test_mode():
        raise ConfigError(
            "Pooled queries cannot run in tests. Replace the asset with one that has the same name and"
            " returns sample data."
        )
    gate = _require_production_gate(context)
    output = context.step.step_outputs[0]
    key = output.properties.asset_key
    manager = get_output_manager(context, output.name)
    is_standalone = (
        is_pooled_op(context.op_def)
        and len(context.step.step_outputs) == 1
        and not context.node_handle.parent
    )
    if key is None or not is_standalone or any(list_output_partitions(context, key)):
        raise ConfigError(
            "The asset's op is partitioned or is part of another definition. Use the asset exactly as"
            " pooled_asset() returns it."
        )
    if not isinstance(manager, GovernedIOManager):
        raise ConfigError(
            f"The asset uses {type(manager).__name__}, but only Comity's IO managers can store pooled"
            " results. Set `io_manager_key` to a GovernedFilesIOManager or a GovernedDuckDBIOManager."
        )
    options = gate.options
    attempt = context.previous_attempt_count
    request = replace(
        request,
        purpose=options.purpose.resolve(
            [get_step_asset_id(context, key)], context.dagster_run.tags.get(PURPOSE_KEY, "")
        ),
        credential=options.credential,
        wait_max_s=options.wait_max_s if wait_max_s is None else wait_max_s,
        table=(AssetPartition(tuple(key.path), ""), manager._build_store()),  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]
        # An earlier attempt may have started its work with different site responses.
        run=f"{context.run_id}-{attempt}" if attempt else context.run_id,
    )
    outcome = _query_sites(context, gate, request, coalition)
    PickledValueStore(context.instance).delete(build_output_context(context, output.name, None))
    metadata = {
        RECORD: dg.MetadataValue.text(outcome.table_version),
        CONTENT: dg.MetadataValue.text(BOUND),
        QUESTION: dg.MetadataValue.text(outcome.question.question),
        SITES: dg.MetadataValue.json(
            {site: site_response.state for site, site_response in outcome.sites.items()}
        ),
        CUTS: dg.MetadataValue.json(outcome.cut_dates),
    }
    add_partition_metadata(context, key, {"": metadata})


def _require_production_gate(context: StepExecutionContext) -> Gate:
    """Check that a step may run a pooled query, and return the permit check (gate) that `govern` installed on it.

    Raises:
        `ConfigError`: if the step is not governed, doesn't run in production, or runs on behalf of a person or an agent
            instead of under an automation credential.
    """
    gate = get_op_gate(context.op_def)
    if not isinstance(gate, Gate):
        raise ConfigError("These definitions are not governed. Pass them to govern(defs).")
    options = gate.resolve_options(context)
    if isinstance(options.home, LocalNode) or TRIAL_RESOURCE_KEY in context.job_def.resource_defs:
        raise ConfigError(
            "A local development node has no sites to query. Set COMITY_HOME to your organization's node"
            " directory."
        )
    if options.preview:
        raise ConfigError(
            "Pooled queries cannot run in a preview. Exclude the asset from the run, and downstream assets"
            " will read its production version."
        )
    if options.requester is not None or read_ticket_from_tags(context.dagster_run.tags):
        raise ConfigError(
            "Pooled queries require an automation credential, so they cannot run on behalf of a person or"
            " an agent. Materialize the asset in a run that has no launch ticket."
        )
    return gate


def _query_sites(
    context: StepExecutionContext, gate: Gate, request: PoolOptions, coalition: str
) -> PoolResult:
    from comity.steps.pooling.requester import format_site_state, run_pooled_query

    try:
        client = gate.get_client().with_coalition(coalition)
        return run_pooled_query(
            client,
            request,
            lambda site, site_response: context.log.info(
                "Comity: %s", format_site_state(site, site_response)
            ),
        )
    except StepDeferred as exc:
        if "answer_missing" not in exc.codes:
            raise
        remedy = "Materialize the asset again later, or set partial=True to continue without these sites."
        failure = to_dagster_failure(StepDeferred(f"{as_sentence(exc)} {remedy}", exc.causes))
        failure.metadata = {**failure.metadata, SITES: dg.MetadataValue.json(exc.details)}
        failure.allow_retries = True
        raise failure from exc

"""Decides whether a dbt model's rows are searched, counted, and hashed, and states the outcome in its media type.

On a warehouse that may bill for queries, Comity reads the rows of only exports and restricted models.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace

from comity.libraries.sql_tracing.dbt_support import STANDARD_MATERIALIZATIONS
from comity.node.client import PermittedOutput
from comity.protocol.bodies.engine_media_types import (
    VIEW_SUFFIX,
    build_engine_media_type,
    format_scans_parameter,
    is_engine_table,
)
from comity.steps.dbt.built_relation import BuiltRelation
from comity.steps.dbt.model import DbtModel
from comity.steps.dbt.plan import ModelResult
from comity.steps.dbt.relation_content import measure_relation
from comity.steps.dbt.relation_rules import describe_build
from comity.steps.dbt.self_test import HASH, SEARCH, SelfTest
from comity.steps.dbt.stored_views import digest_view_definition, read_view_definition
from comity.steps.enforcement.column_names import find_allowed_columns
from comity.steps.enforcement.obligations import needs_pii_scan
from comity.steps.engines.exports import has_text_to_scan, require_scan_support
from comity.steps.storage.interfaces import UNBOUND, MeasuredVersion


@dataclass(frozen=True, slots=True)
class ScanPlan:
    """Whether a model gets a content hash, and why its hash or its PII scan is unavailable."""

    can_hash: bool
    hash_failure: str = ""
    search_failure: str = ""


def plan_scans(model: DbtModel, permitted: PermittedOutput, self_test: SelfTest) -> ScanPlan:
    """Self-test the scans that a model needs, and turn off the PII scan in the model's engine if it fails."""
    if not model.is_metered or not model.is_listed or permitted.export is None:
        return ScanPlan(can_hash=not model.is_metered)
    search_failure = self_test.find_failure(model.plain_sql, SEARCH) if needs_pii_scan(permitted) else ""
    if needs_pii_scan(permitted) and model.kind == "python" and model.is_incremental_or_snapshot:
        # A finding after the build would stay readable, because the table is kept for its history.
        search_failure = (
            "An incremental Python model can't be scanned. Export a SQL model that selects from it."
        )
    model.engine.can_search = not search_failure
    # A relation that refreshes outside a run would soon differ from its hash.
    wants_hash = model.dialect == "snowflake" and model.materialized in STANDARD_MATERIALIZATIONS
    hash_failure = self_test.find_failure(model.plain_sql, HASH) if wants_hash else ""
    return ScanPlan(wants_hash and not hash_failure, hash_failure, search_failure)


def require_pii_scan(
    model: DbtModel, permitted: PermittedOutput, names: Sequence[str], self_test: SelfTest
) -> None:
    """Raise `UnwritableError` if any of an export's columns (`names`) needs a PII scan that can't run."""
    failure = plan_scans(model, permitted, self_test).search_failure
    reason = failure or f"The scan doesn't support the dbt {model.dialect} adapter."
    require_scan_support(model.engine, names, permitted, reason)


def measure_model(
    model: DbtModel,
    relation: BuiltRelation,
    permitted: PermittedOutput,
    *,
    is_restricted: bool,
    should_hash: bool,
) -> MeasuredVersion:
    """Return the content to record for a built model that has passed its check."""
    # The table contains all partitions, so a partition has no row count.
    engine = model.engine
    is_counted = (is_restricted or permitted.export is not None) and not permitted.partition
    if should_hash or not model.is_metered:
        content = measure_relation(engine, model.name, should_hash=should_hash, can_load=model.is_local)
    else:
        content = replace(
            UNBOUND,
            media_type=build_engine_media_type(engine.dialect, is_applied=True),
            rows=relation.count_rows() if is_counted else 0,
            columns=tuple(relation.names),
        )
    if relation.rows == "older" and is_engine_table(content.media_type):
        content = replace(content, media_type=build_engine_media_type(engine.dialect, is_applied=False))
    parameters = ""
    if model.is_metered:
        is_searched = has_text_to_scan(engine, relation.source, permitted)
        parameters = format_scans_parameter(counted=is_counted, searched=is_searched, hashed=should_hash)
    if model.materialized.endswith("view") and (is_restricted or needs_pii_scan(permitted)):
        parameters += VIEW_SUFFIX
    return replace(content, media_type=content.media_type + parameters)


def hash_whole_table(model: DbtModel) -> str:
    """Hash all partitions in the current transaction. Return `""` for a view, or if the query would cost money."""
    if model.is_metered or model.materialized == "view" or read_view_definition(model):
        return ""
    return measure_relation(model.engine, model.name, should_hash=True, can_load=model.is_local).digest


def describe_content(
    model: DbtModel,
    content: MeasuredVersion,
    permitted: PermittedOutput,
    withheld: Collection[str] = (),
    definition: str = "",
    *,
    table_digest: str = "",
) -> ModelResult:
    """Report a checked model's content and location. `definition` and `table_digest` are as in `RelationBuild`."""
    build = describe_build(model.relation, model.id, permitted, [*content.columns, *withheld], definition)
    return replace(
        ModelResult.from_content(model.id, content),
        columns=list(find_allowed_columns(content.columns, permitted, model.engine.fold_case).values()),
        columns_withheld=sorted(withheld),
        dataset=model.dataset,
        build=replace(build, view_definition=digest_view_definition(model), table_digest=table_digest),
    )

"""Builds a materialization's metadata and log messages about its record, withheld data, and partner copies."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import dagster as dg

from comity.dagster_bridge.gate.failures import OUTCOME, Metadata, serialize_reasons
from comity.dagster_bridge.gate.governed_step import BOUND, CONTENT, GovernedStep
from comity.dagster_bridge.gate.lost_writes import RECORD
from comity.dagster_bridge.gate.output_summary import summarize_versions
from comity.dagster_bridge.introspection.internals import StepExecutionContext
from comity.dagster_bridge.introspection.step_facts import get_step_asset_id, iter_op_input_keys
from comity.node.client import RefusalRequest
from comity.protocol.bodies.engine_media_types import get_enforcement_mode
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.lifecycle.withheld_messages import iter_withheld_log_messages

SUMMARY: Final = "comity/summary"
"""Materialization metadata, listed first. The outcome and the withheld and masked columns, for people to read. The
wording may change."""
COLUMNS_WITHHELD: Final = "comity/columns_withheld"
"""Materialization metadata. The columns that Comity dropped."""
ROWS_WITHHELD: Final = "comity/rows_withheld"
"""Materialization metadata. The number of rows that Comity filtered out. Run `comity withheld` to list them."""
ENFORCEMENT: Final = "comity/enforcement"
"""Materialization metadata for a `comity.Table`. `applied` if Comity applied the permit, or `checked` if your function
wrote the table and Comity only checked it."""
WILDCARD: Final = "comity/published_by_wildcard"
"""Materialization metadata. The wildcard pattern in `publish` that caused the asset to be copied to partners."""
DATA_CLASSES: Final = "comity/published_data_classes"
"""Materialization metadata. The data classes of an asset that was published because it matched a wildcard."""
NOT_COPIED: Final = "comity/not_copied"
"""Materialization metadata. The reasons why some or all partners didn't receive a copy."""


def log_withheld_data(log: dg.DagsterLogManager, name: str, written: Sequence[NewVersion]) -> None:
    """Log the names of the withheld columns and the number of withheld rows to the run's log."""
    for level, message in iter_withheld_log_messages(name, written):
        log.log(level, "Comity: %s", message)


def build_materialization_metadata(step: GovernedStep, written: Sequence[NewVersion]) -> dict[str, Any]:
    """Build the Dagster metadata for newly written versions.

    The metadata never contains withheld values, which remain with the node.
    """
    first = written[0]
    metadata: Metadata = {
        **build_summary_metadata(written),
        **step.build_decision_metadata(first.permitted),
        CONTENT: dg.MetadataValue.text(BOUND),
        **(
            {RECORD: dg.MetadataValue.text(first.actuation)}
            if len(written) == 1
            else build_record_id_metadata(written)
        ),
    }
    enforcement = get_enforcement_mode(first.measured.media_type) if first.measured is not None else None
    if enforcement:
        metadata[ENFORCEMENT] = dg.MetadataValue.text(enforcement)
    restrictions = [version.restricted for version in written if version.restricted is not None]
    columns = sorted({column for restriction in restrictions for column in restriction.columns_withheld})
    rows = sum(restriction.rows_withheld for restriction in restrictions)
    if columns:
        metadata[COLUMNS_WITHHELD] = dg.MetadataValue.json(columns)
    if first.not_shared:
        metadata[NOT_COPIED] = dg.MetadataValue.json(serialize_reasons(first.not_shared))
    if rows:
        metadata[ROWS_WITHHELD] = dg.MetadataValue.int(rows)
    return dict(metadata)


def build_summary_metadata(written: Sequence[NewVersion]) -> Metadata:
    return {SUMMARY: dg.MetadataValue.text(summarize_versions(written))}


def move_summary_first(metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Put the summary and outcome before the project's own entries. Dagster's UI lists entries in this order."""
    return {key: metadata[key] for key in (SUMMARY, OUTCOME) if key in metadata} | dict(metadata)


def build_record_id_metadata(written: Sequence[NewVersion]) -> Metadata:
    """Build the `comity/record` metadata, which maps each written partition to the ID of its record."""
    return {RECORD: dg.MetadataValue.json({version.slot.partition: version.actuation for version in written})}


def report_partner_copies(
    step: GovernedStep, context: dg.OutputContext, name: str, written: Sequence[NewVersion]
) -> Metadata:
    """Log warnings about an asset's copies for partners, and return the same information as Dagster metadata.

    There is one warning if the IO manager's `publish` setting selected the asset by wildcard instead of by name. There
    is another if a copy was refused.
    """
    from comity.steps.storage.exchange.partner_copies import report_refused_copies

    metadata: Metadata = {}
    copies = [version.copied for version in written if version.copied is not None]
    wildcard = next((copied.wildcard for copied in copies if copied.wildcard is not None), None)
    if wildcard is not None:
        context.log.warning("Comity: %s", wildcard.format_warning())
        metadata[WILDCARD] = dg.MetadataValue.text(wildcard.pattern)
        metadata[DATA_CLASSES] = dg.MetadataValue.json(list(wildcard.data_classes))
    request = RefusalRequest(context.run_id, context.step_context.step.key, [name], "")
    message, causes = report_refused_copies(step.client, request, copies)
    if causes:
        context.log.warning("Comity: %s", message)
        metadata[NOT_COPIED] = dg.MetadataValue.json(serialize_reasons(causes))
    return metadata


def find_withheld_columns(
    context: StepExecutionContext, asset: str, partition: str, version: str
) -> list[str]:
    """Return the columns that Dagster's event log lists as withheld from a version of an input.

    The result is empty if the input's latest materialization is a different version.
    """
    key = next((key for key in iter_op_input_keys(context) if get_step_asset_id(context, key) == asset), None)
    if key is None:
        return []
    records_filter = dg.AssetRecordsFilter(key, asset_partitions=[partition] if partition else None)
    for record in context.instance.fetch_materializations(records_filter, limit=1).records:
        event = record.asset_materialization
        metadata: dict[str, Any] = (
            {name: value.value for name, value in event.metadata.items()} if event else {}
        )
        if version in str(metadata.get(RECORD)):
            return list(metadata.get(COLUMNS_WITHHELD, ()))
    return []

"""Declares and records aggregates as a step's output: a site's response, or the requester's pooled result."""

from __future__ import annotations

import io
import secrets
from collections.abc import Mapping, Sequence
from typing import Final

from comity.node.client import CodedReason, OutputSpec, PermittedOutput
from comity.node.client.step_schemas import ColumnAnnotationSpec
from comity.protocol.decision_inputs.value_obligations import VALUE_OBLIGATIONS
from comity.protocol.exchange.sealing import CONTENT_SALT_BYTES
from comity.protocol.pooling.aggregates import PADDED_SIZE, QueryPlan
from comity.protocol.pooling.files import AggregatesFile
from comity.steps.lifecycle.errors import StepRefused
from comity.steps.lifecycle.permit_requests import format_reasons
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.storage.disk.sealed_files import create_sealing_writer
from comity.steps.storage.interfaces import MeasuredVersion

COUNTS_COLUMN: Final = "counts"
"""The placeholder column that the output declares if the query references no columns."""


def build_aggregates_output_spec(
    asset: str, media_type: str, plan: QueryPlan, sources: Mapping[str, str]
) -> OutputSpec:
    """Build the output declaration for a step that writes a pooled query's aggregates.

    The output is declared as a table with the columns that the query uses, so that policy rules can apply to those
    columns. `sources` maps each of these columns to its name in the step's input table.
    """
    notes = [ColumnAnnotationSpec(name, sources=[sources[name]]) for name in plan.columns if name in sources]
    columns = list(plan.columns) or [COUNTS_COLUMN]
    return OutputSpec(asset, "", columns, media_type, reversible=True, samples=False, column_notes=notes)


def require_unrestricted_output(
    lifecycle: StepLifecycle, output: PermittedOutput, applied_obligations: Sequence[CodedReason] = ()
) -> None:
    """Raise `StepRefused` if a permit restricts an output that contains aggregates.

    Columns and people can't be removed from aggregates once they are computed. The permit must therefore meet all of
    these conditions:

    - The step uses the normal execution mode (called `staged`), and isn't isolated from production data.
    - All columns are allowed.
    - Every obligation either replaces values or filters rows.
    - Every obligation was already applied to the rows before aggregation. `applied_obligations` lists those that were.
    """
    response = lifecycle.response
    if response.way != "staged" or response.apart:
        text = (
            "The step's output would be kept separate from production data, so its aggregates could not be"
            f" used: {response.way_reason}"
        )
        raise StepRefused(text, [CodedReason("way_not_possible", message=text)], response)
    applied = [
        (obligation.code, obligation.parameters)
        for obligation in applied_obligations
        if obligation.code in VALUE_OBLIGATIONS
    ]
    unmet = [
        obligation
        for obligation in output.obligations
        if (obligation.code, obligation.parameters) not in applied
    ]
    if unmet or not output.all_columns:
        text = (
            f"The policy restricts {output.asset}, but aggregates cannot be partially withheld once they are"
            f" computed: {format_reasons(response.causes)}."
        )
        raise StepRefused(text, response.causes, response)


def create_salted_file(content: bytes) -> AggregatesFile:
    return AggregatesFile(content, secrets.token_bytes(CONTENT_SALT_BYTES))


def record_aggregates(
    lifecycle: StepLifecycle, output: PermittedOutput, file: AggregatesFile, media_type: str
) -> tuple[str, AggregatesFile]:
    """Have the node sign a materialization record for a file of aggregates.

    The record doesn't reveal the file's size, its row count, or the step's duration.

    Returns:
        The new version's ID, and the file to store, which is sealed if the policy requires it.
    """
    started_output = lifecycle.get_started_output(output)
    digest = file.digest.hex()
    seal = b""
    for heading, key in started_output.sealing_keys.items():
        sealed = io.BytesIO()
        create_sealing_writer(file.content, digest, heading, key, file.salt)(sealed)
        file = AggregatesFile(sealed.getvalue())
        seal = heading.seal
    measurement = MeasuredVersion(
        digest, PADDED_SIZE, media_type, 0, tuple(output.columns), seal=seal, salted=True
    )
    return lifecycle.client.record_materialization(
        started_output.build_materialization_request(measurement, 0)
    ).actuation, file

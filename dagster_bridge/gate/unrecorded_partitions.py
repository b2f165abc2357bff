"""Names the partitions that stop a step because they have data but no record, as those from before Comity do."""

from __future__ import annotations

import contextlib
from collections.abc import Generator

from comity.node.client import NodeError
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.serialization.name_escaping import (
    has_member_prefix,
    quote_asset_for_shell,
    unescape_asset_names,
)
from comity.steps.lifecycle.errors import ReadRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle


@contextlib.contextmanager
def name_unrecorded_partitions(step: StepLifecycle | None) -> Generator[None]:
    """If the block is refused a partition without a record, add all such partitions and the fix to the error."""
    try:
        yield
    except ReadRefused as exc:
        asset = exc.details.get("input", "")
        first = exc.details.get("partition")
        if step is None or not first or exc.codes != ["lineage_missing"] or has_member_prefix(asset):
            raise
        from comity.node.client.stored_data_client import StoredDataClient

        names = [PartitionName(asset, spec.partition) for spec in step.request.inputs if spec.asset == asset]
        missing = {first}
        with contextlib.suppress(NodeError):
            records = StoredDataClient(step.client, step.request.credential).list_latest_records(names)
            found = zip(names, records, strict=True)
            missing.update(
                name.partition for name, record in found if not (record.actuation or record.excluded)
            )
        name = unescape_asset_names(asset)
        text = (
            f"Step {step.name} reads partitions of {name} that have no record:"
            f" {format_truncated_list(sorted(missing))}. They were written before Comity, or without it."
            f" Materialize them again, or adopt their existing data with: comity adopt {quote_asset_for_shell(name)}"
        )
        raise ReadRefused(text, exc.causes, exc.answer, details=exc.details) from exc

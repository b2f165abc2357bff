"""Builds an agent's extract and has the node record it, and stores a query result as an asset version.

An extract contains the permitted rows and columns of one or more asset versions. Each version is first verified against
its materialization record.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, cast

from comity.node.client import CodedReason, PermittedOutput, ReadRequest
from comity.node.client.runner_pipe import ExtractTableSpec, JobResult, PermittedStep, QueryJob
from comity.node.client.stored_data_schemas import EvidenceKind
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.masked_columns import MaskedColumn
from comity.protocol.decision_inputs.value_obligations import (
    PSEUDONYM,
)
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.steps.agent_queries.column_types import ExtractTypeConverter, read_query_result
from comity.steps.agent_queries.extract_values import (
    ExtractTable,
    QueryResultLineage,
    inspect_extract_table,
)
from comity.steps.agent_queries.nested_columns import NestedColumnCheck
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.enforcement.column_names import fold_case
from comity.steps.enforcement.nested_fields import InspectedOutput
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.permit_requests import format_reasons
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.query_runner.extract_permits import apply_permit_to_table
from comity.steps.query_runner.partitions import DataUnreadableError, PartitionReader, concatenate_partitions
from comity.steps.query_runner.sources import DataSource
from comity.steps.storage.disk.asset_folder import read_own_version
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion
from comity.steps.tables.arrow import pa
from comity.steps.tables.batches import BATCH_ROWS
from comity.steps.tables.data_frames import PANDAS
from comity.steps.tables.formats import MEDIA_TYPES, build_unwritable_error
from comity.steps.tables.parquet_batches import ParquetTable, write_large_parquet
from comity.steps.tables.parquet_reader import ParquetReader


@dataclass(slots=True)
class Extract:
    """The Parquet files that an agent's SQL runs against, grouped by asset.

    `reads` lists the input partitions that the node verified while the files were built. `nested` has the names inside
    each table's columns, and `withheld` has the columns that the files omit because of those names, with the reasons.
    """

    folder: Path
    in_memory: bool = False
    files: dict[str, list[str]] = field(default_factory=dict[str, list[str]])
    reads: list[ReadRequest] = field(default_factory=list[ReadRequest])
    tables: dict[str, ExtractTable] = field(default_factory=dict[str, ExtractTable])
    nested: dict[str, NestedNames] = field(default_factory=dict[str, NestedNames])
    withheld: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])

    def has_current_columns(self, client: RetryingClient, job: QueryJob) -> bool:
        """Check that the same nested columns would be withheld now. Rules can change while a permit stays the same."""
        for table in job.tables:
            check = NestedColumnCheck(client, job.extract.form, table)
            if check.find_withheld_columns(self.nested[table.asset]) != self.withheld[table.asset]:
                return False
        return True


@dataclass(frozen=True, slots=True)
class PendingResultWrite:
    """The state of a query result that is being written as an asset version."""

    lifecycle: StepLifecycle
    store: Files
    slot: AssetPartition
    result: QueryResultLineage


def write_extract(
    extract: Extract,
    client: RetryingClient,
    permit: PermittedStep,
    tables: Sequence[ExtractTableSpec],
    sources: Sequence[DataSource],
    facts: InputFacts,
) -> None:
    """Write the permitted part of each table to the extract's files, which never contain any withheld data.

    Raises:
        `ComityError`: if the step may not start, a version can't be read, or the permit can't be applied to it.
    """
    lifecycle = StepLifecycle(client, permit.form, permit.answer, input_facts=facts)
    with lifecycle.report_errors():
        _write_permitted_tables(extract, lifecycle, permit, tables, sources)


def _write_permitted_tables(
    extract: Extract,
    lifecycle: StepLifecycle,
    permit: PermittedStep,
    tables: Sequence[ExtractTableSpec],
    sources: Sequence[DataSource],
) -> None:
    input_kinds = lifecycle.classify_inputs(unread="hash_on_read")
    lifecycle.start(permit.answer.outputs, input_kinds=input_kinds, has_read=True)
    outputs = {
        get_extract_source(output.asset): lifecycle.get_started_output(output)
        for output in permit.answer.outputs
    }
    for table in tables:
        check = NestedColumnCheck(lifecycle.client, permit.form, table)
        _write_table(extract, lifecycle, table, outputs[table.asset].permitted, check, sources)
    for table in tables:
        permitted = outputs[table.asset].permitted
        name = unescape_asset_names(table.path if table.is_own else table.asset)
        member = AssetName.from_id(permitted.asset).member
        step = MaskedColumn(
            PSEUDONYM, name, "", member, permit.form.purpose, via=name, stays=True, is_own=True
        )
        extract.tables[table.asset] = inspect_extract_table(extract.files[table.asset], permitted, step)
    for asset, files in extract.files.items():
        outputs[asset].record_discard(_measure_files(files), CodedReason("extract_served"), passed=True)


def _write_table(
    extract: Extract,
    lifecycle: StepLifecycle,
    table: ExtractTableSpec,
    permitted: PermittedOutput,
    check: NestedColumnCheck,
    sources: Sequence[DataSource],
) -> None:
    """Write one table's files, searching each partition for protected nested names before any of it is written."""
    names = extract.nested.setdefault(table.asset, NestedNames())
    withheld = extract.withheld.setdefault(table.asset, {})
    files = extract.files[table.asset] = list[str]()
    types = ExtractTypeConverter(permitted)
    reader = PartitionReader(lifecycle, sources, extract.in_memory, extract.reads)

    def inspect(partition: Any) -> None:
        names.add_table(partition, set(map(fold_case, permitted.columns)))
        withheld.update(check.find_withheld_columns(names))

    values: Iterator[object] = (
        types.normalize_input(reader.read(table, key, types.index_levels, permitted), inspect)
        for key in table.partitions
    )
    if permitted.obligations and len(table.partitions) > 1:
        # Combine the partitions first, because a group of rows can span partitions.
        values = iter([concatenate_partitions(values)])
    withheld_at_first = 0
    for value in _skip_empty_partitions(values):
        withheld_at_first = withheld_at_first if files else len(withheld)
        files.append(str(extract.folder / f"{len(extract.files)}-{len(files)}.parquet"))
        narrowed = _omit_nested_columns(permitted, withheld)
        permitted_rows = apply_permit_to_table(value, narrowed, table.met)
        with Path(files[-1]).open("xb") as file:
            write_large_parquet(types.convert_for_parquet(permitted_rows), file, BATCH_ROWS)
    if len(withheld) == withheld_at_first:
        types.write_view_casts(files)
        return
    # The earlier files contain a column that was withheld because of a later partition.
    for name in files:
        Path(name).unlink()
    extract.reads[:] = [read for read in extract.reads if read.asset != table.asset]
    _write_table(extract, lifecycle, table, permitted, check, sources)


def _omit_nested_columns(permitted: PermittedOutput, withheld: dict[str, str]) -> InspectedOutput:
    omitted = set(map(fold_case, withheld))
    columns = [name for name in permitted.columns if fold_case(name) not in omitted]
    if withheld and not columns:
        column, reason = min(withheld.items())
        message = (
            f"None of the table's columns can be queried. Column {column!r} is withheld because {reason}."
        )
        raise build_unwritable_error("columns_none_permitted", message)
    terms = {term.name: getattr(permitted, term.name) for term in fields(permitted)}
    return replace(
        InspectedOutput(**terms), columns=columns, all_columns=permitted.all_columns and not withheld
    )


def _skip_empty_partitions(values: Iterator[Any]) -> Iterator[Any]:
    """Yield the partitions that have rows, or the last partition if none does.

    An empty pandas partition stores its untyped columns as strings, which would turn the others' values into strings.
    """
    last = None
    has_rows = False
    for last in values:
        if isinstance(last, pa.RecordBatchReader) or len(last):
            has_rows = True
            yield last
    if not has_rows and last is not None:
        yield last


def _measure_files(files: Sequence[str]) -> MeasuredVersion:
    digest = hashlib.sha256()
    size = 0
    rows = 0
    for name in files:
        with Path(name).open("rb") as file:
            hashlib.file_digest(file, lambda: digest)
            size += file.tell()
        rows += ParquetReader(name).rows
    return MeasuredVersion(digest.hexdigest(), size, MEDIA_TYPES["parquet"], rows)


def begin_result_write(
    extract: Extract, client: RetryingClient, permit: PermittedStep, results: Path, facts: InputFacts
) -> PendingResultWrite:
    """Start the step that stores an agent's query result as an asset version, in the directory `results`.

    Raises:
        `ComityError`: if the step may not start, or a result column would expose values that the permit masks. Also if
            the permit and the extract are based on different versions of the input tables.
    """
    input_assets = {source.asset for source in permit.form.inputs}
    sources = {note.name: note.sources for note in permit.form.outputs[0].column_notes}
    result = QueryResultLineage(
        [table for asset, table in extract.tables.items() if asset in input_assets], sources
    )
    result.require_no_unmasked_copies(permit.answer.outputs[0])
    input_kinds: dict[str, EvidenceKind] = dict.fromkeys(input_assets, "unhashed")
    for read in (read for read in extract.reads if read.asset in input_assets):
        response = client.verify_input(replace(read, intent=permit.answer.intent))
        if not (response.admitted and response.bound):
            detail = format_reasons(response.causes) or "its latest version has no content hash"
            raise DataUnreadableError(unescape_asset_names(read.asset), detail)
        input_kinds[read.asset] = "hashed"
    (output,) = permit.answer.outputs
    # The extract already contains the data, so this step needs no decryption key for its inputs.
    lifecycle = StepLifecycle(
        client, permit.form, replace(permit.answer, sealed_inputs=[]), input_facts=facts
    )
    store = Files(results)
    slot = AssetPartition(AssetName.from_id(output.asset).unescaped_parts)
    lifecycle.sealable_assets.add(output.asset)
    with lifecycle.report_errors():
        lifecycle.start([output], input_kinds=input_kinds, has_read=True)
    return PendingResultWrite(lifecycle, store, slot, result)


def commit_result(pending: PendingResultWrite, result: Path) -> JobResult:
    """Apply the permit to a query result, have the node record the result, and commit it as an asset version.

    Raises:
        `ComityError`: if the result violates the permit, the node rejects the record, or writing to disk fails.
    """
    lifecycle = pending.lifecycle
    store = pending.store
    slot = pending.slot
    # Read the file first, because `read_own_version` rejects a link that the sandbox has substituted for the file.
    file: Any = read_own_version(result)
    permitted = lifecycle.get_started_output(
        lifecycle.require_permitted_output(slot.name, slot.partition)
    ).permitted
    to_apply, keys, applies_list = pending.result.prepare_permit(str(result), permitted)
    table = read_query_result(ParquetTable(getattr(file, "opened", None) or file.data))
    with closing(StagedOutput(lifecycle, store, {slot: table})) as output:
        output.remaining_permit = to_apply
        output.kind = PANDAS
        output.prepare_result()
        (version,) = output.versions
        version.output = replace(version.output, keys=keys)
        output.check()
        output.record()
    measured = cast("MeasuredVersion", version.measured)
    return JobResult(
        version=version.actuation,
        rows_made=0 if applies_list else measured.rows,
        cut="`rows_made` is omitted, because it could reveal who is on a list" if applies_list else "",
        columns=[(name, "") for name in measured.columns],
    )

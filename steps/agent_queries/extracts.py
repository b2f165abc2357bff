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
from typing import Any, Literal, cast

from comity.node.client import CodedReason, PermittedOutput, ReadRequest, ReadResponse
from comity.node.client.runner_pipe import ExtractTableSpec, JobResult, PermittedStep, QueryJob
from comity.node.client.stored_data_schemas import EvidenceKind
from comity.protocol.bodies.engine_media_types import is_engine_table
from comity.protocol.decision_inputs.extracts import get_extract_source
from comity.protocol.decision_inputs.masked_columns import MaskedColumn
from comity.protocol.decision_inputs.value_obligations import (
    LIST_FILTERS,
    PSEUDONYM,
    REPLACEMENTS,
    VALUE_OBLIGATIONS,
    expand_class_to_columns,
    resolve_obligation_columns,
)
from comity.protocol.errors import ComityError
from comity.protocol.exchange.sealing import SealedFileHeader
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.steps.agent_queries.column_types import ExtractTypeConverter, read_query_result
from comity.steps.agent_queries.extract_values import (
    ExtractTable,
    QueryResultLineage,
    inspect_extract_table,
    list_remaining_obligations,
)
from comity.steps.agent_queries.nested_columns import NestedColumnCheck
from comity.steps.agent_queries.nested_names import NestedNames
from comity.steps.agent_queries.sources import DataSource, PartitionLookup
from comity.steps.enforcement.column_names import find_matching_columns, fold_case, match_known_names
from comity.steps.enforcement.nested_fields import InspectedOutput
from comity.steps.enforcement.restriction import restrict_table
from comity.steps.lifecycle.input_evidence import InputFacts
from comity.steps.lifecycle.permit_requests import format_reasons
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.disk.asset_folder import read_own_version
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion
from comity.steps.storage.samples_and_previews import get_output_folder
from comity.steps.tables.arrow import convert_to_arrow, pa
from comity.steps.tables.batches import BATCH_ROWS
from comity.steps.tables.data_frames import PANDAS, concat_partition_tables
from comity.steps.tables.formats import MEDIA_TYPES, build_unwritable_error
from comity.steps.tables.parquet_batches import ParquetTable, to_batch_reader, write_large_parquet
from comity.steps.tables.parquet_reader import ParquetReader


class DataUnreadableError(ComityError):
    """Raised when none of the configured locations has data that matches the required version's record.

    The `private` attribute contains additional detail that is meant for people instead of the agent.
    """

    def __init__(self, asset: str, private: str) -> None:
        super().__init__(f"The data for {asset} was not found or does not match its record.")
        self.private = private


class SealedDataOnDiskError(BaseException):
    """Raised when sealed data would be written to a directory on disk.

    It doesn't derive from `Exception`, so that an IO manager can't mistake it for its own error.
    """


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

    def inspect(partition: Any) -> None:
        names.add_table(partition, set(map(fold_case, permitted.columns)))
        withheld.update(check.find_withheld_columns(names))

    values: Iterator[object] = (
        types.normalize_input(
            read_partition(extract, lifecycle, table, key, sources, types.index_levels, permitted), inspect
        )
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
        permitted_rows = apply_permit_to_table(value, narrowed, [*table.met, *table.met_groups])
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


def read_partition(
    extract: Extract,
    lifecycle: StepLifecycle,
    table: ExtractTableSpec,
    partition: str,
    sources: Sequence[DataSource],
    index_levels: Literal["all", "named", "none"] = "all",
    permitted: PermittedOutput | None = None,
) -> object:
    """Search the configured data locations for a partition, and return the first copy that matches its record.

    Raises:
        `DataUnreadableError`: if no location has matching data.
    """
    read_requests: list[ReadRequest] = []
    problems: list[str] = []

    def verify_content(digest: str, size: int) -> ReadResponse:
        read_requests.append(ReadRequest(lifecycle.response.intent, table.asset, digest, size, partition))
        response = lifecycle.client.verify_input(read_requests[-1])
        # A source that passes no size is only asking how the version was hashed.
        is_probe = not size and is_engine_table(response.media_type)
        problems.extend([] if response.admitted or is_probe else [format_reasons(response.causes)])
        return replace(response, admitted=response.admitted and response.bound)

    def get_decryption_key(heading: SealedFileHeader) -> bytes | None:
        if not extract.in_memory:
            raise SealedDataOnDiskError
        return lifecycle.get_decryption_key(heading)

    for source in sources:
        try:
            value = source.read(
                PartitionLookup(
                    table,
                    partition,
                    get_output_folder(lifecycle.response),
                    verify_content,
                    get_decryption_key,
                    index_levels,
                    permitted,
                )
            )
        except (Exception, SystemExit) as exc:  # noqa: BLE001  # the project's own code may raise anything
            problems.append(f"{type(exc).__name__}: {exc}")
            continue
        if value is not None:
            extract.reads.append(read_requests[-1])
            return value
    detail = (
        "; ".join(dict.fromkeys(problems))
        or "it was not found in any `data` path under [agents] in node.toml"
    )
    raise DataUnreadableError(unescape_asset_names(table.asset), detail)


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


def concatenate_partitions(values: Iterator[Any]) -> object:
    tables = [
        part.read_all() if isinstance(part, (ParquetTable, pa.RecordBatchReader)) else convert_to_arrow(part)
        for part in values
    ]
    try:
        return concat_partition_tables(tables)
    except pa.ArrowException:
        raise build_unwritable_error(
            "column_not_writable", "A column has different types in different partitions."
        ) from None


def apply_permit_to_table(value: Any, permitted: PermittedOutput, met: Sequence[CodedReason]) -> Any:
    """Apply a permit to a table for an agent's extract, and return the permitted rows and columns.

    `met` lists the obligations that were already applied when the table was written. Some of them can't be fully
    reapplied, because the columns that they need may have been dropped since:

    - A minimum group size or minimum count is skipped for any column that the table no longer has.
    - A minimum number of distinct people per group needs the people's IDs. It is rechecked only if this permit's other
      obligations could remove more rows.
    """
    value = to_batch_reader(value) if isinstance(value, ParquetTable) else value
    if not isinstance(value, pa.RecordBatchReader):
        value = convert_to_arrow(value)
        # Many databases return column names in uppercase.
        names = match_known_names(value.column_names, permitted.columns, fold_case)
        value = value if names == value.column_names else value.rename_columns(names)
    met_group_obligations = [
        (obligation.code, obligation.parameters)
        for obligation in met
        if obligation.code not in VALUE_OBLIGATIONS
    ]
    remaining = [
        part
        for obligation in list_remaining_obligations(permitted)
        for part in (
            _narrow_to_present_columns(obligation, value.schema.names)
            if (obligation.code, obligation.parameters) in met_group_obligations
            else [obligation]
        )
    ]
    already_met = [
        (obligation.code, obligation.parameters) for obligation in met if obligation.code not in LIST_FILTERS
    ]
    for obligation in met:
        if obligation.code not in VALUE_OBLIGATIONS:
            already_met += [
                (part.code, part.parameters)
                for part in _narrow_to_present_columns(obligation, value.schema.names)
            ]
    if all(
        obligation.code in REPLACEMENTS or (obligation.code, obligation.parameters) in already_met
        for obligation in remaining
    ):
        remaining = [obligation for obligation in remaining if "distinct" not in obligation.parameters]
    return restrict_table(value, replace(permitted, obligations=remaining)).table


def _narrow_to_present_columns(obligation: CodedReason, names: Sequence[str]) -> list[CodedReason]:
    """Reduce a minimum group size or minimum count obligation to the columns that a table has.

    `names` lists the table's columns. Return an empty list if the table has none of the obligation's columns.
    """
    columns = resolve_obligation_columns(obligation.parameters)
    present = [column for column in columns if find_matching_columns(names, column)]
    if present == columns:
        return [obligation]
    return [
        replace(obligation, parameters=parameters)
        for parameters in expand_class_to_columns(obligation.parameters, present)
    ]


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

"""The subprocess that computes a site's responses to pooled queries.

    python -m comity.steps.pooling.runner SETTINGS

The subprocess reads the offered tables under their permits, and computes each response in a governed step. That step
has two outputs. One is the response. The other is the offered table with the policy's restrictions applied, which the
code calls the extract. The extract exists only in memory.
"""

from __future__ import annotations

import hashlib
import os
import secrets
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np

from comity.node.client import (
    CodedReason,
    InputSpec,
    NodeError,
    OutputSpec,
    PermittedOutput,
    ReadRequest,
    StepRequest,
)
from comity.node.client.runner_pipe import (
    CheckOfferJob,
    Job,
    JobResult,
    OfferedData,
    RebuildHistoryJob,
    RecordResponseJob,
    RunnerSettings,
    SiteResponseJob,
)
from comity.protocol.decision_inputs.extracts import build_extract_id
from comity.protocol.errors import ConfigError
from comity.protocol.pooling.aggregates import PADDED_SIZE, PooledQueryError
from comity.protocol.pooling.records import OFFER_EXTRACT_MEDIA_TYPE, ORCHESTRATOR, SITE_RESPONSE_MEDIA_TYPE
from comity.protocol.serialization.identifiers import get_member_id
from comity.steps.enforcement.column_names import fold_case, match_known_names
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.errors import StepError, StepRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.pooling import recording
from comity.steps.pooling.column_conversion import read_offered_file
from comity.steps.pooling.compiler import compile_pooled_query
from comity.steps.pooling.disclosure_checks import draft_response
from comity.steps.pooling.layers import GROUPS_KIND, PERSONS_KIND
from comity.steps.pooling.offer_warnings import describe_risks
from comity.steps.pooling.response_history import ResponseHistory
from comity.steps.pooling.site_table import DataCut, SiteTable, hash_arrow_table
from comity.steps.pooling.spans import SPAN_AGGREGATES_MAX
from comity.steps.pooling.time_zones import require_known_time_zone
from comity.steps.query_runner.base import Runner, serve_jobs
from comity.steps.query_runner.extract_permits import apply_permit_to_table
from comity.steps.query_runner.partitions import PartitionReader, concatenate_partitions
from comity.steps.storage.disk.asset_folder import read_materialization_record
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.arrow import pa
from comity.steps.tables.batches import collect_table

CACHED_TABLES_MAX: Final = 4
"""The number of most recently used offered tables that are cached in memory."""
NICENESS: Final = 5
"""The runner lowers its CPU priority so that computing aggregates doesn't delay the node's votes."""
_DATA_CUT_MISSING_MESSAGE: Final = (
    "A data cut requires a non-empty table whose rows the response history recognizes. No responses will be"
    " sent until you accept the loss of the response history with --accept-loss, or offer the table without"
    " --cut."
)
_POSITION_COLUMN: Final = "comity_row_position"


@dataclass(frozen=True, slots=True)
class _CachedExtract:
    """An offered table with its permit applied, cached in memory between pooled queries.

    Attributes:
        cache_key: a hash of everything that the cached rows were derived from.
        reads: the step's requests to read its inputs, which the node allowed when the table was loaded.
    """

    cache_key: bytes
    table: SiteTable
    stamp: str
    columns: list[str]
    reads: list[ReadRequest]
    digest: str


class SiteRunner(Runner):
    """The job runner for a site's pooled queries, which manages the site's cached tables and response histories."""

    def __init__(self, settings: RunnerSettings) -> None:
        super().__init__(settings)
        self._cached_extracts: dict[bytes, _CachedExtract] = {}
        self._histories: dict[str, ResponseHistory] = {}
        self._file: Any = None
        """The contents of the offered file, if the current job has read it."""
        self._creates_data_cut = False

    def _dispatch_job(self, job: Job) -> JobResult:
        try:
            match job:
                case CheckOfferJob():
                    return self._check_offer(job)
                case RebuildHistoryJob():
                    return self._rebuild_history(job)
                case SiteResponseJob():
                    return self._compute_response(job)
                case RecordResponseJob():
                    return JobResult() if self._commit_response(job) else JobResult("copy_outdated")
                case _:
                    return super()._dispatch_job(job)
        except PooledQueryError as exc:
            return JobResult("question_refused", str(exc))
        except StepError as exc:
            return JobResult("not_permitted" if exc.retryable else "offer_refused", str(exc))
        except ConfigError as exc:
            return JobResult("offer_refused", str(exc))
        finally:
            self._file = None
            self._creates_data_cut = False

    def _open_history(self, data: OfferedData) -> ResponseHistory | None:
        """Return the database of aggregates that were released for an offered table, opening it if necessary.

        The result is `None` if the database is missing or unusable, or has reached its size limit.
        """
        if data.memory in self._histories and not Path(data.memory).exists():
            self._histories.pop(data.memory).close()
        if data.memory not in self._histories:
            if (history := ResponseHistory.open(Path(data.memory), data.key)) is None:
                return None
            self._histories[data.memory] = history
        return None if self._histories[data.memory].is_full else self._histories[data.memory]

    def _check_offer(self, job: CheckOfferJob) -> JobResult:
        data = job.data
        require_known_time_zone(data.form.time_zone)
        if job.new_memory:
            Path(data.memory).unlink(missing_ok=True)
            self._open_history(data)
            self._cached_extracts.clear()
            ResponseHistory.create(Path(data.memory))
        if job.new_cut:
            self._cached_extracts.clear()
        self._creates_data_cut = job.new_cut
        table = self._load_table_without_query(data)
        binary_columns = ", ".join(name for name, measure in table.measures.items() if measure.has_two_values)
        errors = [text for name, text in table.column_errors.items() if name not in data.form.lacks]
        empty = [
            name for name, filled in table.filled.items() if not filled.any() if name not in data.form.lacks
        ]
        notes = [
            f"Column {name} is empty, so no aggregates will be returned for it."
            for name in empty
            if table.rows
        ]
        return JobResult(
            misfits=[*errors, _DATA_CUT_MISSING_MESSAGE] if table.lacks_cut else errors,
            message=binary_columns
            and f"Sums and means are not returned for {binary_columns}, because the sum of a column with only two"
            " distinct values is equivalent to a count.",
            assumptions=[
                *table.assumptions,
                *notes,
                *describe_risks(table, job.least_group, data.form.lacks),
            ],
            waiting_rows=table.rows_after_cut,
            figures_held=self._count_released_aggregates(data, table, job.least_group),
            figures_max=SPAN_AGGREGATES_MAX,
            rows_made=table.rows,
            persons=table.persons,
            lacks_memory=self._open_history(data) is None or table.is_unrecognized,
        )

    def _count_released_aggregates(
        self, data: OfferedData, table: SiteTable, min_group_size: int
    ) -> dict[str, int]:
        history = self._open_history(data)
        if history is None or table.numbering is None:
            return {}
        kinds = {"counts of rows": GROUPS_KIND, "counts of persons": PERSONS_KIND}
        kinds |= {
            f"sums of {name}": measure.get_aggregate_kind("sum") for name, measure in table.measures.items()
        }
        counts = {
            name: history.count_independent_aggregates(table.numbering, min_group_size, kind)
            for name, kind in kinds.items()
        }
        return {name: count for name, count in counts.items() if count}

    def _load_table_without_query(self, data: OfferedData) -> SiteTable:
        request = StepRequest(
            ORCHESTRATOR, secrets.token_hex(8), "offer", data.terms.name, self._context.code, []
        )
        try:
            lifecycle = self._begin_step(data, replace(request, purpose=data.purpose))
        except NodeError as exc:
            if exc.code != "purpose_unknown":
                raise
            # Only the site's own coalition votes on this step, and it may not recognize the partners' purpose.
            lifecycle = self._begin_step(data, request)
        return self._get_permitted_table(lifecycle, data)

    def _rebuild_history(self, job: RebuildHistoryJob) -> JobResult:
        table = self._load_table_without_query(job.data)
        history = self._open_history(job.data)
        if history is None:
            return JobResult(lacks_memory=True)
        for sql in job.questions:
            # The table definition may have changed since the query was first run.
            with suppress(PooledQueryError):
                plan = compile_pooled_query(sql, [job.data.terms]).plan
                history.save_draft("recalled", draft_response(table, plan, job.least_group, history).entry)
                history.commit_draft("recalled")
        return JobResult()

    def _compute_response(self, job: SiteResponseJob) -> JobResult:
        data = job.data
        plan = compile_pooled_query(job.sql, [data.terms]).plan
        if excluded_columns := set(plan.columns).intersection(data.form.lacks):
            raise PooledQueryError(f"The site does not offer column {min(excluded_columns)}.")
        output = recording.build_aggregates_output_spec(
            job.asset, SITE_RESPONSE_MEDIA_TYPE, plan, data.form.columns if data.is_governed else {}
        )
        run = f"{hashlib.sha256(job.asset.encode()).hexdigest()[:16]}-{job.generation}"
        request = StepRequest(
            ORCHESTRATOR, run, "answer", plan.table, job.question, [output], purpose=job.purpose
        )
        lifecycle = self._begin_step(data, replace(request, revision=job.offer, configuration=job.offer))
        table = self._get_permitted_table(lifecycle, data)
        history = self._open_history(data)
        if table.lacks_cut:
            raise ConfigError(_DATA_CUT_MISSING_MESSAGE)
        for name, error in table.column_errors.items():
            if name in (data.terms.person, *plan.columns):
                raise ConfigError(error)
        try:
            draft = draft_response(table, plan, job.least_group, history, let_go=job.let_go)
        except PooledQueryError as exc:
            # If approval is required, even the size of a response must not be revealed before it is approved.
            raise ConfigError(str(exc)) if job.needs_approval else exc from None
        file = recording.create_salted_file(msgspec.json.encode(draft.response))
        if history is not None:
            history.save_draft(file.digest.hex(), draft.entry)
        version, file = recording.record_aggregates(
            lifecycle, lifecycle.require_permitted_output(job.asset, ""), file, SITE_RESPONSE_MEDIA_TYPE
        )
        # The labels of small groups are values from the table, so they are omitted if the data is sealed.
        withheld = [] if lifecycle.has_sealed_data else draft.withheld
        return JobResult(version=version, file=file, lacks_memory=history is None, withheld=withheld)

    def _commit_response(self, job: RecordResponseJob) -> bool:
        """Add a drafted response to the site's history of released aggregates, and return whether it may be sent.

        If the history is unavailable, the response may be sent only if it was also drafted without a history. Such a
        response is safe because it contains only ranges.
        """
        history = self._open_history(job.data)
        return job.lacks_memory if history is None else history.commit_draft(job.digest)

    def _begin_step(self, data: OfferedData, request: StepRequest) -> StepLifecycle:
        """Request a permit for a site's step on an offered table, and start the step.

        If the table is governed, one more output is added to the request before it is sent. That output is the table
        itself, with the policy's restrictions applied.
        """
        outputs = list(request.outputs)
        columns = self._list_offered_columns(data)
        if data.is_governed:
            # A plain file has no version, so the response inherits the file's classes and coalitions through the
            # extract.
            outputs = [replace(output, reads=None if data.table else [data.asset]) for output in outputs]
            outputs.insert(
                0,
                OutputSpec(
                    _get_extract_name(data),
                    "",
                    columns,
                    OFFER_EXTRACT_MEDIA_TYPE,
                    reversible=True,
                    samples=False,
                ),
            )
        inputs = [
            InputSpec(data.asset, partition) for partition in (data.table.partitions if data.table else ())
        ]
        step = replace(
            request,
            outputs=outputs,
            inputs=inputs,
            context=self._context,
            together=True,
            wait_s=permit_requests.FIRST_WAIT_S,
        )
        response = self._client.submit_step(step)
        if response.outcome in permit_requests.UNDECIDED_OUTCOMES and not response.needs:
            response = self._client.get_step(response.intent, permit_requests.WAIT_SLICE_S)
        if response.outcome not in permit_requests.RUNNABLE_OUTCOMES:
            raise permit_requests.build_not_permitted_error(
                step.step,
                response,
                permit_requests.FIRST_WAIT_S,
                "It can continue once that requirement is met.",
            )
        if causes := [cause for output in response.left_out for cause in output.causes]:
            raise StepRefused(
                f"Step {step.step} was refused: {permit_requests.format_reasons(causes)}.", causes, response
            )
        assets = {output.asset for output in step.outputs}
        lifecycle = StepLifecycle(
            self._client, step, response, exchange_copy_assets=assets, sealable_assets=assets
        )
        for asset in assets - {_get_extract_name(data)}:
            applied_obligations = (
                lifecycle.require_permitted_output(_get_extract_name(data), "").obligations
                if data.is_governed
                else []
            )
            recording.require_unrestricted_output(
                lifecycle, lifecycle.require_permitted_output(asset, ""), applied_obligations
            )
        if lifecycle.has_permit:
            folder = str(Path(data.form.file).parent) if data.form.file else ""
            lifecycle.input_facts = self._compare_filter_lists(step, response, folder)
            input_kinds = lifecycle.classify_inputs(unread="hash_on_read")
            lifecycle.start(lifecycle.require_all_outputs_permitted(), input_kinds=input_kinds, has_read=True)
        return lifecycle

    def _list_offered_columns(self, data: OfferedData) -> list[str]:
        if data.table is not None:
            return data.table.columns
        if (version := read_materialization_record(Path(data.form.file))) is not None:
            raise ConfigError(
                f"{data.form.file} is now a recorded version of {version.asset}, but it was offered for"
                " pooled queries as a plain file. Offer it again."
            )
        known = (cached.columns for cached in self._cached_extracts.values() if cached.stamp == data.stamp)
        return next(known, None) or list(self._read_file(data).column_names)

    def _read_file(self, data: OfferedData) -> Any:
        if self._file is None:
            names = [data.form.columns.get(name, name) for name in data.terms.names]
            self._file = read_offered_file(Path(data.form.file), data.form.encoding, names)
        return self._file

    def _get_permitted_table(self, lifecycle: StepLifecycle, data: OfferedData) -> SiteTable:
        """Return the offered table with the step's permit applied.

        A cached copy is reused only if loading the table again would use the same data, settings, and restrictions.
        """
        started_output = (
            lifecycle.get_started_output(lifecycle.require_permitted_output(_get_extract_name(data), ""))
            if data.is_governed
            else None
        )
        permitted = started_output.permitted if started_output else None
        history = self._open_history(data)
        name = msgspec.json.encode([data.terms, data.form.file, data.asset])
        applied = permitted and (permitted.columns, permitted.obligations, permitted.values)
        cache_key = hashlib.sha256(
            msgspec.json.encode([data, applied, history is None], order="sorted")
        ).digest()
        cached = self._cached_extracts.pop(name, None)
        if cached is None or not self._is_cached_extract_valid(cached, cache_key, lifecycle):
            del cached
            cached = self._load_extract(lifecycle, data, permitted, cache_key)
        self._cached_extracts[name] = cached
        for old in list(self._cached_extracts)[:-CACHED_TABLES_MAX]:
            del self._cached_extracts[old]
        if started_output is not None:
            measurement = MeasuredVersion(cached.digest, PADDED_SIZE, OFFER_EXTRACT_MEDIA_TYPE, 0)
            started_output.record_discard(measurement, CodedReason("extract_served"), passed=True)
        return cached.table

    def _is_cached_extract_valid(
        self, cached: _CachedExtract, cache_key: bytes, lifecycle: StepLifecycle
    ) -> bool:
        if cached.cache_key != cache_key:
            return False
        intent = lifecycle.response.intent
        responses = (self._client.verify_input(replace(read, intent=intent)) for read in cached.reads)
        return all(response.admitted and response.bound for response in responses)

    def _load_extract(
        self, lifecycle: StepLifecycle, data: OfferedData, permitted: PermittedOutput | None, cache_key: bytes
    ) -> _CachedExtract:
        reads: list[ReadRequest] = []
        offer = data.form
        versions = data.table
        source: Any
        if versions is None:
            source = self._read_file(data)
        else:
            with self._open_sources(str(Path(offer.file).parent) if offer.file else "") as locations:
                reader = PartitionReader(lifecycle, locations, in_memory=True, reads=reads)
                source = concatenate_partitions(
                    reader.read(versions, partition) for partition in versions.partitions
                )
            source = source.rename_columns(
                match_known_names(source.column_names, versions.columns, fold_case)
            )
        permitted_rows = source.append_column(_POSITION_COLUMN, pa.array(np.arange(source.num_rows)))
        if permitted is not None:
            applied_obligations = versions.met if versions is not None else []
            with_position = replace(permitted, columns=[*permitted.columns, _POSITION_COLUMN])
            permitted_rows = collect_table(
                apply_permit_to_table(permitted_rows, with_position, applied_obligations)
            )
        positions = permitted_rows[_POSITION_COLUMN].combine_chunks()
        permitted_rows = permitted_rows.drop_columns([_POSITION_COLUMN])
        history = self._open_history(data)
        zone = offer.time_zone
        cut = DataCut(data.cut, self._creates_data_cut) if data.cut else None
        table = SiteTable(
            source,
            permitted_rows,
            positions,
            data.terms,
            offer.columns,
            offer.values,
            history,
            zone=zone,
            cut=cut,
        )
        return _CachedExtract(
            cache_key,
            table,
            data.stamp,
            list(source.column_names),
            reads,
            hash_arrow_table(permitted_rows),
        )


def _get_extract_name(data: OfferedData) -> str:
    """Return the asset name of the step output that holds an offered table with policy restrictions applied.

    If the site offered a plain file, the name is that of the offered asset itself. No earlier step has applied the
    policy to such a file, so using the same name makes the members apply the offered asset's rules to this output.
    """
    return data.asset if data.table is None else build_extract_id(get_member_id(data.asset), data.asset)


if __name__ == "__main__":
    # The systemd unit blocks this system call.
    with suppress(OSError):
        os.nice(NICENESS)
    serve_jobs(SiteRunner)

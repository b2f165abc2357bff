"""The runner of a site. It reads the offered tables under their permits, and makes each answer as a step.

    python -m comity.steps.pooling.runner SETTINGS

The step has two outputs: the extract, to which the table's rules apply, and the answer. Extracts stay in memory.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import sys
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
from comity.protocol.pooling.records import ANSWER_TYPE, EXTRACT_TYPE, ORCHESTRATOR
from comity.protocol.serialization.identifiers import get_member_id
from comity.steps.agent_queries import extracts
from comity.steps.agent_queries.runner import Runner, main
from comity.steps.enforcement.column_names import any_case, match_known_names
from comity.steps.lifecycle import permit_requests
from comity.steps.lifecycle.errors import StepError, StepRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.pooling import recording
from comity.steps.pooling.column_conversion import read_offered_file
from comity.steps.pooling.compiler import compile_pooled_query
from comity.steps.pooling.disclosure_checks import downgrade_to_fifth_edition, draft_response
from comity.steps.pooling.layers import GROUPS, PERSONS
from comity.steps.pooling.leading_zeros import require_matching_leading_zeros
from comity.steps.pooling.offer_warnings import describe_risks
from comity.steps.pooling.response_history import ResponseHistory
from comity.steps.pooling.site_table import DataCut, SiteTable, hash_arrow_table
from comity.steps.pooling.spans import FIGURES_MAX
from comity.steps.pooling.time_zones import require_known_time_zone
from comity.steps.storage.disk.asset_folder import read_materialization_record
from comity.steps.storage.interfaces import MeasuredVersion
from comity.steps.tables.arrow import pa
from comity.steps.tables.batches import collect_table

TABLES_KEPT: Final = 4
"""Offered tables that stay in memory: those that were used last."""
NICENESS: Final = 5
"""The node's votes come before the figures."""
_LACKS_CUT: Final = (
    "A data cut requires a non-empty table whose rows the response history recognizes. No responses will be"
    " sent until you accept the loss of the response history with --accept-loss, or offer the table without"
    " --cut."
)
_POSITION: Final = "comity_row_position"


@dataclass(frozen=True, slots=True)
class _CachedExtract:
    """An extract in memory. `basis` stands for all that it was made from, and the node has admitted `reads`."""

    basis: bytes
    table: SiteTable
    stamp: str
    columns: list[str]
    reads: list[ReadRequest]
    digest: str


class SiteRunner(Runner):
    """The extracts and the memories of a site."""

    def __init__(self, settings: RunnerSettings) -> None:
        super().__init__(settings)
        self._loaded: dict[bytes, _CachedExtract] = {}
        self._memories: dict[str, ResponseHistory] = {}
        self._file: Any = None
        """The offered file, if this job has read it."""
        self._makes_cut = False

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
            self._file, self._makes_cut = None, False

    def _open_history(self, data: OfferedData) -> ResponseHistory | None:
        """None if the memory is lost or full."""
        if data.memory in self._memories and not Path(data.memory).exists():
            self._memories.pop(data.memory).close()
        if data.memory not in self._memories:
            if (memory := ResponseHistory.open(Path(data.memory), data.key)) is None:
                return None
            self._memories[data.memory] = memory
        return None if self._memories[data.memory].is_full else self._memories[data.memory]

    def _check_offer(self, job: CheckOfferJob) -> JobResult:
        data = job.data
        require_known_time_zone(data.form.time_zone)
        if job.new_memory:
            Path(data.memory).unlink(missing_ok=True)
            self._open_history(data)
            self._loaded.clear()
            ResponseHistory.create(Path(data.memory))
        if job.new_cut:
            self._loaded.clear()
        self._makes_cut = job.new_cut
        table = self._load_table_without_query(data)
        binary = ", ".join(name for name, measure in table.measures.items() if measure.has_two_values)
        misfits = [text for name, text in table.misfits.items() if name not in data.form.lacks]
        empty = [
            name for name, filled in table.filled.items() if not filled.any() if name not in data.form.lacks
        ]
        notes = [
            f"Column {name} is empty, so no aggregates will be returned for it."
            for name in empty
            if table.rows
        ]
        return JobResult(
            misfits=[*misfits, _LACKS_CUT] if table.lacks_cut else misfits,
            message=binary
            and f"Sums and means are not returned for {binary}, because the sum of a column with only two"
            " distinct values is equivalent to a count.",
            assumptions=[
                *table.assumptions,
                *notes,
                *describe_risks(table, job.least_group, data.form.lacks),
            ],
            waiting_rows=table.waiting_rows,
            figures_held=self._count_released_aggregates(data, table, job.least_group),
            figures_max=FIGURES_MAX,
            rows_made=table.rows,
            persons=table.persons,
            lacks_memory=self._open_history(data) is None or table.is_unrecognised,
        )

    def _count_released_aggregates(self, data: OfferedData, table: SiteTable, least: int) -> dict[str, int]:
        memory = self._open_history(data)
        if memory is None or table.numbering is None:
            return {}
        kinds = {"counts of rows": GROUPS, "counts of persons": PERSONS}
        kinds |= {
            f"sums of {name}": measure.get_aggregate_kind("sum") for name, measure in table.measures.items()
        }
        held = {
            name: memory.count_independent_aggregates(table.numbering, least, kind)
            for name, kind in kinds.items()
        }
        return {name: figures for name, figures in held.items() if figures}

    def _load_table_without_query(self, data: OfferedData) -> SiteTable:
        form = StepRequest(
            ORCHESTRATOR, secrets.token_hex(8), "offer", data.terms.name, self._context.code, []
        )
        try:
            course = self._begin_step(data, replace(form, purpose=data.purpose))
        except NodeError as exc:
            if exc.code != "purpose_unknown":
                raise
            # Only the site's own coalition decides on this step, and it may not know the partners' purpose.
            course = self._begin_step(data, form)
        return self._get_permitted_table(course, data)

    def _rebuild_history(self, job: RebuildHistoryJob) -> JobResult:
        table, memory = self._load_table_without_query(job.data), self._open_history(job.data)
        if memory is None:
            return JobResult(lacks_memory=True)
        for sql in job.questions:
            # The terms may have changed since the question.
            with suppress(PooledQueryError):
                plan = compile_pooled_query(sql, [job.data.terms]).plan
                memory.save_draft("recalled", draft_response(table, plan, job.least_group, memory).entry)
                memory.commit_draft("recalled")
        return JobResult()

    def _compute_response(self, job: SiteResponseJob) -> JobResult:
        data = job.data
        plan = compile_pooled_query(job.sql, [data.terms]).plan
        if lacking := set(plan.columns).intersection(data.form.lacks):
            raise PooledQueryError(f"The site does not offer column {min(lacking)}.")
        output = recording.build_aggregates_output_spec(
            job.asset, ANSWER_TYPE, plan, data.form.columns if data.is_governed else {}
        )
        run = f"{hashlib.sha256(job.asset.encode()).hexdigest()[:16]}-{job.generation}"
        form = StepRequest(
            ORCHESTRATOR, run, "answer", plan.table, job.question, [output], purpose=job.purpose
        )
        course = self._begin_step(data, replace(form, revision=job.offer, configuration=job.offer))
        table, memory = self._get_permitted_table(course, data), self._open_history(data)
        if table.lacks_cut:
            raise ConfigError(_LACKS_CUT)
        for name, misfit in table.misfits.items():
            if name in (data.terms.person, *plan.columns):
                raise ConfigError(misfit)
        try:
            draft = draft_response(table, plan, job.least_group, memory, let_go=job.let_go)
        except PooledQueryError as exc:
            # Even the size of an answer waits for its approval.
            raise ConfigError(str(exc)) if job.needs_approval else exc from None
        answer = downgrade_to_fifth_edition(draft.answer) if job.is_fifth_edition else draft.answer
        file = recording.create_salted_file(msgspec.json.encode(answer))
        if memory is not None:
            memory.save_draft(file.digest.hex(), draft.entry)
        version, file = recording.record_aggregates(
            course, course.require_permitted_output(job.asset, ""), file, ANSWER_TYPE
        )
        # The names of small groups are values of the table.
        withheld = [] if course.has_sealed_data else draft.withheld
        return JobResult(version=version, file=file, lacks_memory=memory is None, withheld=withheld)

    def _commit_response(self, job: RecordResponseJob) -> bool:
        """An answer that was made without the memory has only ranges. It may leave while the memory is still lost."""
        memory = self._open_history(job.data)
        return job.lacks_memory if memory is None else memory.commit_draft(job.digest)

    def _begin_step(self, data: OfferedData, form: StepRequest) -> StepLifecycle:
        """Add the extract to a step, have it decided, and begin its work."""
        outputs, columns = list(form.outputs), self._list_offered_columns(data)
        if data.is_governed:
            # A file has no version, so its classes and its coalitions reach the answer through the extract.
            outputs = [replace(output, reads=None if data.table else [data.asset]) for output in outputs]
            outputs.insert(
                0,
                OutputSpec(
                    _get_extract_name(data), "", columns, EXTRACT_TYPE, reversible=True, samples=False
                ),
            )
        inputs = [
            InputSpec(data.asset, partition) for partition in (data.table.partitions if data.table else ())
        ]
        step = replace(
            form,
            outputs=outputs,
            inputs=inputs,
            context=self._context,
            together=True,
            wait_s=permit_requests.FIRST_WAIT_S,
        )
        answer = self._client.submit_step(step)
        if answer.outcome in permit_requests.UNDECIDED and not answer.needs:
            answer = self._client.get_step(answer.intent, permit_requests.WAIT_SLICE_S)
        if answer.outcome not in permit_requests.GOES_AHEAD:
            raise permit_requests.build_not_permitted_error(
                step.step,
                answer,
                permit_requests.FIRST_WAIT_S,
                "It can continue once that requirement is met.",
            )
        if causes := [cause for output in answer.left_out for cause in output.causes]:
            raise StepRefused(
                f"Step {step.step} was refused: {permit_requests.format_reasons(causes)}.", causes, answer
            )
        assets = {output.asset for output in step.outputs}
        course = StepLifecycle(self._client, step, answer, copied_from=assets, sealable=assets)
        for asset in assets - {_get_extract_name(data)}:
            met = (
                course.require_permitted_output(_get_extract_name(data), "").obligations
                if data.is_governed
                else []
            )
            recording.require_unrestricted_output(course, course.require_permitted_output(asset, ""), met)
        if course.has_permit:
            course.start(course.require_all_outputs_permitted(), has_read=True)
        return course

    def _list_offered_columns(self, data: OfferedData) -> list[str]:
        if data.table is not None:
            return data.table.columns
        if (version := read_materialization_record(Path(data.form.file))) is not None:
            raise ConfigError(
                f"{data.form.file} is now a recorded version of {version.asset}, but it was offered for"
                " pooled queries as a plain file. Offer it again."
            )
        known = (loaded.columns for loaded in self._loaded.values() if loaded.stamp == data.stamp)
        return next(known, None) or list(self._read_file(data).column_names)

    def _read_file(self, data: OfferedData) -> Any:
        if self._file is None:
            self._file = read_offered_file(Path(data.form.file), data.form.encoding)
        return self._file

    def _get_permitted_table(self, course: StepLifecycle, data: OfferedData) -> SiteTable:
        """The extract under the step's permit. A kept one serves only if it would be made in the same way now."""
        begun = (
            course.get_started_output(course.require_permitted_output(_get_extract_name(data), ""))
            if data.is_governed
            else None
        )
        permitted, memory = begun.permitted if begun else None, self._open_history(data)
        name = msgspec.json.encode([data.terms, data.form.file, data.asset])
        applied = permitted and (permitted.columns, permitted.obligations, permitted.values)
        basis = hashlib.sha256(msgspec.json.encode([data, applied, memory is None], order="sorted")).digest()
        loaded = self._loaded.pop(name, None)
        if loaded is None or not self._is_cached_extract_valid(loaded, basis, course):
            del loaded
            loaded = self._load_extract(course, data, permitted, basis)
        self._loaded[name] = loaded
        for old in list(self._loaded)[:-TABLES_KEPT]:
            del self._loaded[old]
        if begun is not None:
            measured = MeasuredVersion(loaded.digest, PADDED_SIZE, EXTRACT_TYPE, 0)
            begun.record_discard(measured, CodedReason("extract_served"), passed=True)
        return loaded.table

    def _is_cached_extract_valid(self, loaded: _CachedExtract, basis: bytes, course: StepLifecycle) -> bool:
        if loaded.basis != basis:
            return False
        return all(
            self._client.verify_input(replace(read, intent=course.answer.intent)).admitted
            for read in loaded.reads
        )

    def _load_extract(
        self, course: StepLifecycle, data: OfferedData, permitted: PermittedOutput | None, basis: bytes
    ) -> _CachedExtract:
        extract, form, versions = extracts.Extract(self._folder, in_memory=True), data.form, data.table
        source: Any
        if versions is None:
            source = self._read_file(data)
        else:
            with self._open_sources(str(Path(form.file).parent) if form.file else "") as places:
                source = extracts.concatenate_partitions(
                    extracts.read_partition(extract, course, versions, partition, places)
                    for partition in versions.partitions
                )
            source = source.rename_columns(match_known_names(source.column_names, versions.columns, any_case))
        kept = source.append_column(_POSITION, pa.array(np.arange(source.num_rows)))
        if permitted is not None:
            met = [*versions.met, *versions.met_groups] if versions is not None else []
            with_position = replace(permitted, columns=[*permitted.columns, _POSITION])
            kept = collect_table(extracts.apply_permit_to_table(kept, with_position, met))
            require_matching_leading_zeros(source, permitted)
        positions, kept = kept[_POSITION].combine_chunks(), kept.drop_columns([_POSITION])
        memory, zone = self._open_history(data), form.time_zone
        cut = DataCut(data.cut, self._makes_cut) if data.cut else None
        table = SiteTable(
            source, kept, positions, data.terms, form.columns, form.values, memory, zone=zone, cut=cut
        )
        return _CachedExtract(
            basis, table, data.stamp, list(source.column_names), extract.reads, hash_arrow_table(kept)
        )


def _get_extract_name(data: OfferedData) -> str:
    """The name of the extract. No step has applied any rule to a file, so the members decide as on the asset itself."""
    return data.asset if data.table is None else build_extract_id(get_member_id(data.asset), data.asset)


if __name__ == "__main__":
    # The systemd unit forbids the call.
    with suppress(OSError):
        os.nice(NICENESS)
    main(msgspec.json.decode(sys.argv[1], type=RunnerSettings), SiteRunner)

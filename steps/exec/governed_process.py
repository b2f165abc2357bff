"""Runs a `comity exec` step: requests a permit, runs the command, and commits or discards its outputs.

The intent, start records, reads, and materialization records are the same as for a Dagster step. The command can be
written in any language. Environment variables tell it where its inputs are and where to write its outputs.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import msgspec

from comity.node.client import (
    CodedReason,
    InputSpec,
    NodeError,
    OutputSpec,
    PermittedOutput,
    SourceManifest,
    StepRequest,
    StepResponse,
)
from comity.node.client.connections import DEFAULT_OUTAGE_WAIT_S, resolve_outage_wait
from comity.node.client.step_schemas import StepOutcome
from comity.node.client.version_responses import ExecReport, OutputState
from comity.protocol.decision_inputs.execution_modes import ExecutionMode
from comity.protocol.decision_inputs.setting_names import get_setting_name
from comity.protocol.decision_inputs.value_obligations import ROW_FILTERS
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import quote_asset_for_shell
from comity.protocol.serialization.toml_document import TomlDocument
from comity.steps.enforcement.column_names import resolve_column_obligations
from comity.steps.enforcement.export_checks import find_undecided_columns
from comity.steps.enforcement.obligations import require_direct_write_verifiable
from comity.steps.evidence.measurement import get_process_distributions, measure_distributions
from comity.steps.exec.child_processes import run_command
from comity.steps.exec.command_measurement import (
    ProcessMeasurement,
    explain_unreviewable_source,
    measure_process,
)
from comity.steps.exec.intent_file import PlannedOutput, ProcessPlan, read_plan
from comity.steps.exec.work_folder import open_work_folder, prepare_file
from comity.steps.lifecycle.errors import StepDeferred, StepError
from comity.steps.lifecycle.exports import report_audit_mode_output
from comity.steps.lifecycle.permit_requests import RUNNABLE_OUTCOMES, WAIT_SLICE_S, request_decision
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.node_access.asset_names import (
    explain_file_asset_mismatch,
    explain_invalid_asset_name,
    find_foreign_output_causes,
)
from comity.steps.node_access.governed_assets import read_governed_assets
from comity.steps.node_access.launch_tickets import select_credential_or_ticket
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.preview_selection import detect_preview
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.dataset_names import build_file_dataset_name
from comity.steps.storage.disk.asset_folder import (
    AssetFolder,
    read_file,
    read_version_into_memory,
)
from comity.steps.storage.files.named_file import NamedFileStore, require_unrestricted_permit
from comity.steps.storage.files.storage import FormattedFile
from comity.steps.storage.files.store import Files
from comity.steps.storage.input_asset import recover_interrupted_writes
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    FileMissingError,
    MeasuredVersion,
    WrittenFile,
)
from comity.steps.storage.samples_and_previews import get_output_folder
from comity.steps.tables.formats import FileFormatError, UnwritableError

if TYPE_CHECKING:
    from comity.steps.enforcement.restriction import RestrictedTable

NotifyCallback: TypeAlias = Callable[[str], None]


@dataclass(slots=True)
class OutputReport:
    """The reported result for one output of a `comity exec` command."""

    asset: str
    file: str
    became: OutputState = "not_made"
    actuation: str = ""
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    columns_withheld: list[str] = field(default_factory=list[str])
    rows_withheld: int = 0
    changes: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class ProcessReport:
    """The report of a `comity exec` run. `status` is the command's exit status, or `None` if it wasn't started."""

    outcome: StepOutcome
    intent: str
    run: str
    permit: str = ""
    way: ExecutionMode = "staged"
    status: int | None = None
    causes: list[CodedReason] = field(default_factory=list[CodedReason])
    needs: list[CodedReason] = field(default_factory=list[CodedReason])
    votes: dict[str, str] = field(default_factory=dict[str, str])
    inputs: dict[str, str] = field(default_factory=dict[str, str])
    """The materialization record of each input, keyed by input name."""
    outputs: dict[str, OutputReport] = field(default_factory=dict[str, OutputReport])


def run_process(intent: TomlDocument, say: NotifyCallback) -> ExecReport:
    """Run the command described by an intent file as a governed step. This is the entry point for `comity exec`.

    Args:
        intent: the intent file, merged with the values from the command line (see `ProcessPlan`).
        say: called with a message whenever the process starts waiting.

    Raises:
        `ConfigError`: if the plan is invalid, or the program or the node isn't found.
        `FileError`: if a file can't be read or written.
        `NodeError`: if the node returns no usable response.
    """
    plan = read_plan(intent)
    validate_plan_assets(plan, intent)
    outage_wait_s = resolve_outage_wait(max(plan.wait_s, DEFAULT_OUTAGE_WAIT_S))
    client = RetryingClient(create_node_client(find_configured_node(plan.home)), outage_wait_s)
    report: ExecReport = msgspec.to_builtins(_ProcessRunner(plan, client, say).run())
    return report


def validate_plan_assets(plan: ProcessPlan, document: TomlDocument) -> None:
    """Check the inputs and outputs in an intent file, each of which pairs an asset name with a data file.

    Raise `ConfigError` if a name is invalid. Also raise it if the records stored next to the data file show that the
    file belongs to a different asset or partition.
    """
    governed = read_governed_assets(find_configured_node(plan.home))
    for kind, files in (("inputs", plan.inputs), ("outputs", plan.outputs)):
        for name, entry in files.items():
            if problem := explain_invalid_asset_name(entry.asset, governed):
                raise document.build_error((kind, name, "asset"), problem)
            file = plan.resolve_path(entry.file)
            is_input = kind == "inputs"
            if problem := explain_file_asset_mismatch(
                entry.asset, entry.partition, file, governed, is_input=is_input
            ):
                raise document.build_error((kind, name, "file"), problem)


@dataclass(slots=True, kw_only=True)
class _CommandLifecycle(StepLifecycle):
    """The step lifecycle of a `comity exec` command, whose code is the command line and the files in the plan."""

    plan: ProcessPlan
    measurement: ProcessMeasurement
    _is_code_unchanged: bool | None = None

    def require_code_unchanged(self) -> None:
        """Raise `UnwritableError` if the code or the installed packages no longer match the intent.

        The comparison runs once and its result is cached. Code that can't be measured counts as changed.
        """
        if self._is_code_unchanged is None:
            self._is_code_unchanged = False
            with contextlib.suppress(ConfigError):
                current_measurement = measure_process(
                    self.plan.command, Path(self.plan.folder), self.plan.code
                )
                if (current_measurement.digest, current_measurement.source) == (
                    self.measurement.digest,
                    self.measurement.source,
                ):
                    has_packages = self.measurement.context is not None
                    self._is_code_unchanged = (
                        not has_packages or measure_distributions(sys.path) == get_process_distributions()
                    )
        if not self._is_code_unchanged:
            message = "The command's source files or installed packages changed while it was running."
            raise UnwritableError(CodedReason("context_drifted", message=message))


@dataclass(slots=True)
class _ProcessRunner:
    """The driver of one `comity exec` run, from submitting the intent to committing the outputs."""

    plan: ProcessPlan
    client: RetryingClient
    notify: NotifyCallback

    def run(self) -> ProcessReport:
        plan = self.plan
        governed = read_governed_assets(find_configured_node(plan.home))
        if causes := find_foreign_output_causes([output.asset for output in plan.outputs.values()], governed):
            return self._build_initial_report(StepResponse(intent="", outcome="refuse", causes=causes))
        measurement = measure_process(plan.command, Path(plan.folder), plan.code)
        for output in plan.outputs.values():
            store = plan.create_store(output)
            store.primary_storage.asset_folder.commit_pending(store.file)
            recover_interrupted_writes(
                self.client, store.get_own_asset(output.asset, (output.asset,)), output.partition
            )
        request = self._build_step_request(measurement)
        if not (
            review_problem := explain_unreviewable_source(plan.command, Path(plan.folder), measurement.source)
        ):
            lists = {output.asset: [0, 1] for output in request.outputs}
            request = replace(request, sources=SourceManifest(measurement.source, lists))
        response = request_decision(
            self.client, request, plan.wait_s, self._notify_waiting, Path(plan.folder)
        )
        if review_problem and any(need.code == "code_review" for need in response.needs):
            self.notify(f"no code review can apply to this command, because {review_problem}")
        report = self._build_initial_report(response)
        if response.outcome not in RUNNABLE_OUTCOMES:
            return report
        lifecycle = _CommandLifecycle(
            self.client,
            request,
            response,
            wait_max_s=plan.wait_s,
            project=Path(plan.folder),
            plan=plan,
            measurement=measurement,
        )
        try:
            with lifecycle.report_errors():
                self._run_and_commit(lifecycle, report)
        except UnwritableError as exc:
            report.outcome, report.causes = "refuse", [exc.cause]
            lifecycle.report_stop(exc.cause.describe(), [exc.cause.code])
        except StepError as exc:
            if exc.is_local:
                lifecycle.report_stop(str(exc), exc.codes)
            if exc.node_error is not None:
                raise exc.node_error from exc
            # The members granted a permit, but this machine won't start the command.
            report.outcome, report.causes = "defer" if isinstance(exc, StepDeferred) else "refuse", exc.causes
            report.intent, report.needs = exc.intent or report.intent, exc.needs
        lifecycle.exports.report_blocking_personal_columns(
            cause for output in report.outputs.values() for cause in output.causes
        )
        return report

    def _run_and_commit(self, lifecycle: StepLifecycle, report: ProcessReport) -> None:
        """Run the command, then commit or discard each of its outputs.

        Raises:
            `StepError`, `UnwritableError`: if the command can't be started. Also if an output turns out to copy a
                protected input column and is rejected for it, in which case no output is committed.
        """
        plan = self.plan
        permitted = self._get_permitted_outputs(lifecycle)
        lifecycle.sealable_assets.update(output.asset for output in permitted.values())
        first_output_path = plan.resolve_path(next(iter(plan.outputs.values())).file)
        is_export = any(output.export is not None for output in permitted.values())
        with contextlib.ExitStack() as folders:

            @cache
            def get_work_folder(is_sealed: bool, /) -> Path:  # noqa: FBT001
                neighbor = None if is_sealed else first_output_path
                return folders.enter_context(open_work_folder(neighbor, is_export=is_export))

            variables = self._copy_inputs(get_work_folder, lifecycle, report)
            work_paths = {
                name: prepare_file(
                    get_work_folder(lifecycle.has_sealed_data),
                    "outputs",
                    name,
                    plan.resolve_path(planned.file),
                )
                for name, planned in plan.outputs.items()
            }
            variables |= {
                _get_output_variable_name(name): str(work_path) for name, work_path in work_paths.items()
            }
            lifecycle.input_facts.may_send = True
            input_kinds = lifecycle.classify_inputs(unread="unhashed")
            lifecycle.start(list(permitted.values()), input_kinds=input_kinds, has_read=bool(report.inputs))
            report.intent, report.permit = lifecycle.response.intent, lifecycle.response.permit
            self.client.enable_retries(self.notify)
            variables |= self._build_permit_variables(lifecycle.response, permitted)
            descriptor = sys.stderr.fileno() if plan.quiet_output else None
            command_exit = run_command(plan.command, variables, self.notify, descriptor)
            report.status = command_exit.status
            if report.status != 0:
                lifecycle.report_failure()
                return
            outputs = [
                _CommandOutput(
                    name,
                    plan.outputs[name],
                    plan.create_store(plan.outputs[name]),
                    work_path,
                    command_exit.has_leftovers,
                )
                for name, work_path in work_paths.items()
            ]
            # If an output contains a copy of an input column, the copy must be decided on before anything is stored.
            for output in outputs:
                output.check_for_copied_columns(lifecycle)
            report.outcome, report.causes = lifecycle.response.outcome, list(lifecycle.response.causes)
            report.intent, report.permit = lifecycle.response.intent, lifecycle.response.permit
            for output in outputs:
                entry = report.outputs[output.name]
                try:
                    if output.name in permitted:
                        output.commit_or_discard(lifecycle, entry)
                    else:
                        output.save_ungoverned(entry)
                except FileError as exc:
                    # Continue, so that the other outputs are still processed and reported.
                    entry.causes.append(_to_cause(exc))
        by_asset = {
            plan.outputs[name].asset: [cause.code for cause in entry.causes]
            for name, entry in report.outputs.items()
            if entry.causes
        }
        if by_asset:
            lifecycle.report_failure([code for codes in by_asset.values() for code in codes], by_asset)

    def _build_initial_report(self, response: StepResponse) -> ProcessReport:
        """Build the report from the node's decision, before the command is started."""
        plan = self.plan
        return ProcessReport(
            outcome=response.outcome,
            intent=response.intent,
            run=plan.run,
            permit=response.permit,
            way=response.way,
            causes=list(response.causes),
            needs=list(response.needs),
            votes=dict(response.votes),
            outputs={
                name: OutputReport(
                    output.asset,
                    str(plan.create_store(output).get_file_for_mode(get_output_folder(response))),
                )
                for name, output in plan.outputs.items()
            },
        )

    def _build_step_request(self, measurement: ProcessMeasurement) -> StepRequest:
        plan = self.plan
        credential, ticket = select_credential_or_ticket(
            detect_preview(os.environ) or plan.credential, plan.ticket
        )
        return StepRequest(
            orchestrator="comity-exec",
            run=plan.run,
            step=plan.step,
            job=plan.job,
            code=measurement.digest,
            outputs=[
                OutputSpec(
                    output.asset,
                    output.partition,
                    list(output.columns) if output.columns is not None else None,
                    output.declared_media_type,
                    reversible=output.versions > 0,
                    isolates=True,
                    samples=output.format != "file",
                    external_effect=output.external_effect,
                )
                for output in plan.outputs.values()
            ],
            inputs=[InputSpec(entry.asset, entry.partition) for entry in plan.inputs.values()],
            location=plan.location,
            revision=plan.revision,
            purpose=plan.purpose,
            credential=credential,
            ticket=ticket,
            context=measurement.context,
            wait_s=min(plan.wait_s, WAIT_SLICE_S) or 5.0,
            together=True,
        )

    def _notify_waiting(self, response: StepResponse, needs: str, _left_s: float) -> None:
        needs = needs if response.outcome == "defer" else "a quorum of members to become reachable"
        self.notify(f"intent {response.intent[:16]} is waiting for {needs}")

    def _get_permitted_outputs(self, lifecycle: StepLifecycle) -> dict[str, PermittedOutput]:
        """Return what the permit allows for each output, keyed by the output's name in the intent file.

        Raise an error if the permit excludes an output or can't be enforced on it.
        """
        permitted = dict(zip(self.plan.outputs, lifecycle.require_all_outputs_permitted(), strict=False))
        for planned in self.plan.outputs.values():
            find_dataset = partial(build_file_dataset_name, self.plan.create_store(planned).file)
            lifecycle.exports.check_replaced_exports(lifecycle.response, planned.asset, find_dataset)
        for name, output in permitted.items():
            if self.plan.outputs[name].format == "file" and output.has_allowlist:
                lifecycle.exports.mark_export_uninspected(
                    output, lifecycle.response, "its file is neither CSV nor Parquet"
                )
                permitted[name] = lifecycle.exports.apply_local_settings(output)
            elif self.plan.outputs[name].format == "file":
                require_unrestricted_permit(output)
            elif not self.plan.outputs[name].should_restrict:
                require_direct_write_verifiable(output)
        return permitted

    def _copy_inputs(
        self, get_work_folder: Callable[[bool], Path], lifecycle: StepLifecycle, report: ProcessReport
    ) -> dict[str, str]:
        """Verify the inputs, copy them to a work directory, and return environment variables with the copies' paths.

        Sealed inputs go in a separate work directory. The callback `get_work_folder` takes whether an input is sealed,
        and returns the directory to use.
        """
        variables: dict[str, str] = {}
        for name, planned in self.plan.inputs.items():
            store = self.plan.create_store(planned)
            if planned.is_from_partner or lifecycle.should_verify_input(planned.asset):
                asset = store.get_input_asset(
                    planned.asset, (planned.asset,), partners=planned.is_from_partner
                )
                version = lifecycle.read_input(asset, planned.partition)
                report.inputs[name], file = version.actuation, version.content
            elif (plain := read_version_into_memory(store.file)) is not None:
                file = FormattedFile(plain, store.file_format)
            else:
                raise FileMissingError(f"The input file {store.file} does not exist.")
            path = prepare_file(
                get_work_folder(file.decrypted is not None), "inputs", name, store.file, file.plaintext
            )
            if lifecycle.has_permit and lifecycle.get_copy_detector().has_classified_inputs:
                lifecycle.track_loaded_input(planned.asset, _read_input_table(path), name)
            variables[f"COMITY_INPUT_{name.upper()}"] = str(path)
        return variables

    def _build_permit_variables(
        self, response: StepResponse, permitted: Mapping[str, PermittedOutput]
    ) -> dict[str, str]:
        """Return the environment variables that describe the permit to the command."""
        allowed = {
            name: {
                "mode": output.mode,
                "columns": output.columns,
                "all_columns": output.all_columns,
                "obligations": [
                    {"code": obligation.code, **obligation.parameters} for obligation in output.obligations
                ],
            }
            for name, output in permitted.items()
        }
        return {
            "COMITY_INTENT": response.intent,
            "COMITY_PERMIT": response.permit,
            "COMITY_RUN": self.plan.run,
            "COMITY_WAY": response.way,
            "COMITY_PERMITTED": json.dumps(allowed, separators=(",", ":")),
        }


@dataclass(frozen=True, slots=True)
class _CommandOutput:
    """One output that the command was expected to write to `work_path`.

    `has_leftovers` is true if processes started by the command may still be writing.
    """

    name: str
    planned: PlannedOutput
    store: NamedFileStore
    work_path: Path
    has_leftovers: bool

    def check_for_copied_columns(self, lifecycle: StepLifecycle) -> None:
        """Search a tabular output for values that were copied from the step's classified input columns.

        Raises the same errors as `StepLifecycle.check_column_copies`.
        """
        if self.has_leftovers:
            return
        dataset = build_file_dataset_name(self.store.file)
        if self.planned.format == "file":
            lifecycle.exports.check_new_file(lifecycle.response, self.planned.asset, dataset, lambda: None)
            return
        written = self.planned.to_written_file(self.work_path)
        describe_table = partial(self.store.resolve_written_tables, written)
        lifecycle.exports.check_new_file(lifecycle.response, self.planned.asset, dataset, describe_table)
        if lifecycle.response.in_audit_mode:
            report_audit_mode_output(
                lifecycle.client, lifecycle.request, lifecycle.response, self.planned.asset, describe_table
            )
        lifecycle.check_column_copies(self.planned.asset, written, self.store.resolve_written_tables)

    def save_ungoverned(self, report: OutputReport) -> None:
        """Write an ungoverned output to its destination, without creating a record.

        Raises:
            `FileError`: if the file can't be read or written, or may be incomplete.
        """
        self._require_finished()
        file = read_file(self.work_path)
        if file is None:
            report.causes.append(self._build_missing_output_cause(self.planned.asset))
            return
        AssetFolder(self.store.file.parent, shared=False).write(self.store.file, file.data)
        report.became = "ungoverned"

    def commit_or_discard(self, lifecycle: StepLifecycle, report: OutputReport) -> None:
        """Check an output against the permit, record it, and commit it if it is allowed.

        `report` is updated with the result, even if a `FileError` is raised.
        """
        permitted = lifecycle.require_permitted_output(self.planned.asset, self.planned.partition)
        if not (self.has_leftovers or os.path.lexists(self.work_path)):
            report.causes.append(self._build_missing_output_cause(permitted.asset))
            return
        output = _WrittenOutput(lifecycle, self)
        lifecycle.precompared_outputs.add(self.planned.asset)
        try:
            self._require_finished()
            output.prepare_result()
        except UnwritableError as exc:
            report.causes.append(exc.cause)
            return
        except FileError as exc:
            # The output is a directory, a symlink, a pipe, or a file that may still grow. It isn't copied, and its
            # record describes empty content.
            report.became, report.causes = "discarded", [_to_cause(exc)]
            empty_version = MeasuredVersion(
                hashlib.sha256().hexdigest(), 0, self.planned.declared_media_type, 0, ()
            )
            with contextlib.suppress(NodeError):
                lifecycle.get_started_output(permitted).record_discard(empty_version, report.causes[0])
            return
        (version,) = output.versions
        try:
            with contextlib.closing(output):
                output.check()
                output.record()
        except StepError as exc:
            report.causes += [version.problem.cause] if version.problem and exc.node_error else []
            report.causes += exc.causes[:1]
        finally:
            report.became, report.actuation = version.state, version.actuation
            if version.actuation and (restricted := version.restricted) is not None:
                report.columns_withheld = list(restricted.columns_withheld)
                report.rows_withheld = restricted.rows_withheld
                report.changes = _describe_changes(restricted, permitted, self.planned)

    def _require_finished(self) -> None:
        if self.has_leftovers:
            raise FileError(
                f"{self.planned.asset} may be incomplete, because processes started by the command are still"
                " running. Make the command wait for them before it exits."
            )

    def _build_missing_output_cause(self, asset: str) -> CodedReason:
        """Build the cause (the reason code and message) for an output that the command didn't write.

        A likely mistake is that the command wrote directly to the output's final location. The message therefore says
        which path the command must write to instead.
        """
        message = (
            f"The command did not write {asset}. It must write to the path in the environment variable"
            f" {_get_output_variable_name(self.name)}, and Comity then moves the file to {self.store.file}."
        )
        return CodedReason("file_missing", {"asset": asset}, message=message)


class _WrittenOutput(StagedOutput):
    """A file that the `comity exec` command wrote, which is staged so that it can be checked before it is committed."""

    checks_whole_table = True

    def __init__(self, lifecycle: StepLifecycle, output: _CommandOutput) -> None:
        planned = output.planned
        self._output = output
        slot = AssetPartition.from_name(planned.asset, planned.partition)
        permitted = lifecycle.require_permitted_output(planned.asset, planned.partition)
        store = output.store.with_retention_for(lifecycle.response, permitted)
        super().__init__(lifecycle, store, {slot: planned.to_written_file(output.work_path)})

    def prepare(self, version: NewVersion, table: object) -> NewVersion:
        problem = super().prepare(version, table).prepared.permit_violation
        if isinstance(problem, FileFormatError) and problem.setting and self._output.planned.format == "csv":
            hint = f"Specify these settings under [outputs.{self._output.name}] in the intent file."
            cause = replace(problem.cause, message=f"{problem} {hint}")
            version.prepared = replace(version.prepared, permit_violation=UnwritableError(cause))
        return version


def _read_input_table(path: Path) -> object:
    """Read the copy of an input as a table, whatever its extension, or return `None` if it isn't Parquet or CSV."""
    from comity.steps.tables.arrow import parse_written_table

    with path.open("rb") as file:
        is_parquet = file.read(4) == b"PAR1"
    table = Files(path.parent, format="parquet" if is_parquet else "csv").resolve_written_tables(
        WrittenFile(path)
    )
    # CSV written by a Comity store has a fixed format, so it is unambiguous even if its header looks like data.
    with contextlib.suppress(UnwritableError):
        return parse_written_table(path.read_bytes(), "csv") if table is None and not is_parquet else table
    return None


def _describe_changes(
    restricted: RestrictedTable, permitted: PermittedOutput, planned: PlannedOutput
) -> list[str]:
    """Describe each change that Comity made to a table, with the reason. No message contains data values."""
    asset = planned.asset
    unlisted = find_undecided_columns(restricted.columns_withheld, permitted)
    dropped = [name for name in restricted.columns_withheld if name not in unlisted]
    undeclared = [name for name in dropped if planned.columns is not None and name not in planned.columns]
    disallowed = [name for name in dropped if name not in undeclared]
    messages: list[str] = []
    if unlisted and permitted.export is not None:
        messages.append(
            f"{_format_dropped_columns(unlisted)} (not in the `keep` allowlist). To review, run"
            f" {permitted.export.format_review_commands(unlisted)}"
        )
    if undeclared:
        messages.append(
            f"{_format_dropped_columns(undeclared)} (not listed in the output's `columns` in the intent file)"
        )
    if disallowed and permitted.all_columns:
        messages.append(
            f"{_format_dropped_columns(disallowed)} (not listed in `columns` in the policy entry for {asset})"
        )
    elif disallowed:
        messages.append(
            f"{_format_dropped_columns(disallowed)} (not allowed by the permit). To see the rule, run `comity why"
            f" {quote_asset_for_shell(asset)}`"
        )
    messages += [
        f"filtered out {'1 row' if part.rows == 1 else f'{part.rows} rows'}, because the permit requires"
        f" {get_setting_name(part.obligation)} on {part.column!r}"
        for part in restricted.withheld
    ]
    return messages + [
        f"replaced the values in {change.column!r}, because the permit requires {get_setting_name(change.code)}"
        for change in resolve_column_obligations(restricted.table.schema.names, permitted)
        if change.code not in ROW_FILTERS
    ]


def _format_dropped_columns(names: list[str]) -> str:
    quoted_names = ", ".join(map(repr, names))
    return f"dropped column {quoted_names}" if len(names) == 1 else f"dropped columns {quoted_names}"


def _get_output_variable_name(name: str) -> str:
    return f"COMITY_OUTPUT_{name.upper()}"


def _to_cause(exc: FileError) -> CodedReason:
    return CodedReason("file_unusable", message=str(exc))

"""Runs a command without an orchestrator under a permit, and promotes or discards its outputs.

The intent, starts, reads and actuations are the same as those of a step of Dagster. The command can be a program in any
language. Environment variables tell it where its inputs are, and where to write its outputs.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, TypeAlias

import msgspec

from comity.node.client import (
    InputForm,
    NodeError,
    OutputForm,
    PermittedOutput,
    StepAnswer,
    StepForm,
    TermForm,
)
from comity.node.client.version_answers import ExecReport, OutputState
from comity.protocol.errors import ConfigError
from comity.protocol.spelling import asset_spelled
from comity.protocol.toml_document import TomlDocument
from comity.steps.evidence.measurement import measure_distributions, own_distributions
from comity.steps.exec.assets import not_ours, require_assets
from comity.steps.exec.changes import changes_of
from comity.steps.exec.command import run_command
from comity.steps.exec.files import (
    WorkFolder,
    file_apart,
    finish_recorded,
    media_type_of,
    read_input,
    require_whole,
    storage_of,
    work_folder,
)
from comity.steps.exec.measurement import ProcessMeasurement, measure_process
from comity.steps.exec.plan import PlannedOutput, ProcessPlan, read_plan
from comity.steps.node_access.node_place import client_of, node_place
from comity.steps.node_access.patient_client import PatientClient
from comity.steps.node_access.permitted_work import (
    DENIED,
    WAIT_SLICE_S,
    BegunOutput,
    NotBegunError,
    begin_work,
    decided,
    say_failed,
)
from comity.steps.node_access.preview_choice import authority, is_branch_deployment, preview_of
from comity.steps.permits.obligations import require_met_by_work
from comity.steps.storage.declared import NOTHING
from comity.steps.storage.files import AssetFolder, FileError, read_file
from comity.steps.storage.files_storage import FilesStorage, PreparedFile
from comity.steps.storage.input_asset import NotAdmittedError, decoded_sidecar
from comity.steps.storage.port import Measured, Slot
from comity.steps.storage.unpromoted import is_kept_apart, kept_in, sample_of
from comity.steps.tables.formats import UnwritableError

NODE_WAIT_S_MIN: Final = 60.0
"""Shortest time that finished outputs wait for a node that is not running, even if the plan has no `wait_s`."""
Say: TypeAlias = Callable[[str], None]


@dataclass(slots=True)
class MadeOutput:
    """The result for one output."""

    asset: str
    file: str
    became: OutputState = "not_made"
    actuation: str = ""
    causes: list[TermForm] = field(default_factory=list[TermForm])
    columns_withheld: list[str] = field(default_factory=list[str])
    rows_withheld: int = 0
    changes: list[str] = field(default_factory=list[str])


@dataclass(slots=True)
class ProcessReport:
    """The report of a process. `status` is the exit status of the command; None if it was not started."""

    outcome: str
    intent: str
    run: str
    permit: str = ""
    way: str = "staged"
    status: int | None = None
    causes: list[TermForm] = field(default_factory=list[TermForm])
    needs: list[TermForm] = field(default_factory=list[TermForm])
    votes: dict[str, str] = field(default_factory=dict[str, str])
    inputs: dict[str, str] = field(default_factory=dict[str, str])
    """By name: the actuation that vouches for the input."""
    outputs: dict[str, MadeOutput] = field(default_factory=dict[str, MadeOutput])


def run_process(intent: TomlDocument, say: Say) -> ExecReport:
    """Run a process as its intent file says. This is the entry point for `comity exec`.

    Args:
        intent: the intent file. Its values include those of the command line (`ProcessPlan`).
        say: gets a line whenever the process begins to wait.

    Raises:
        ConfigError: the plan is invalid, or there is no such program or node.
        FileError: a file cannot be read or written.
        NodeError: the node gives no usable answer.
    """
    plan = read_plan(intent)
    require_assets(plan, intent)
    client = PatientClient(client_of(node_place(plan.home)), max(plan.wait_s, NODE_WAIT_S_MIN))
    report: ExecReport = msgspec.to_builtins(_Process(plan, client, say).run())
    return report


@dataclass(slots=True)
class _Process:
    """One process, from its intent to its outputs."""

    plan: ProcessPlan
    client: PatientClient
    say: Say

    def run(self) -> ProcessReport:
        plan = self.plan
        if causes := not_ours(plan):
            return self._report(StepAnswer(intent="", outcome="refuse", causes=causes))
        measured = measure_process(plan.command, Path(plan.folder), plan.code)
        for output in plan.outputs.values():
            finish_recorded(self.client, output.asset, output.partition, plan.path(output.file))
        form = self._form(measured)
        answer = decided(self.client, form, plan.wait_s, self._tell)
        report = self._report(answer)
        if answer.outcome not in ("execute", "restrict", "ungoverned"):
            return report
        try:
            permitted = self._all_permitted(answer)
        except UnwritableError as exc:
            return _refused(report, [exc.cause])
        with work_folder(plan.path(next(iter(plan.outputs.values())).file)) as folder:
            try:
                variables = self._inputs(folder, answer, report)
            except NotAdmittedError as exc:
                return _refused(report, exc.causes)
            places = {name: folder.output(name, plan.path(each.file)) for name, each in plan.outputs.items()}
            variables |= {_variable_of(name): str(place) for name, place in places.items()}
            try:
                answer, begun = begin_work(
                    self.client, form, answer, list(permitted.values()), reads=bool(report.inputs)
                )
            except NotBegunError as exc:
                raise exc.error from exc
            report.intent, report.permit = answer.intent, answer.permit
            self.client.work_begins(self.say)
            began = time.monotonic()
            descriptor = sys.stderr.fileno() if plan.quiet_output else None
            ended = run_command(
                plan.command, variables | self._words(answer, permitted), self.say, descriptor
            )
            report.status = ended.status
            if report.status != 0:
                say_failed(self.client, answer, form.run)
                return report
            duration_ms = int((time.monotonic() - began) * 1_000)
            same = self._same_code(measured)
            for name, place in places.items():
                planned = plan.outputs[name]
                work = _Output(
                    name,
                    kept_in(answer),
                    planned,
                    plan.path(planned.file),
                    duration_ms,
                    same,
                    ended.left,
                )
                made = report.outputs[name]
                try:
                    if name in permitted:
                        work.settle(place, begun[permitted[name].asset, permitted[name].partition], made)
                    else:
                        work.put_plain(place, made)
                except (FileError, NodeError) as exc:
                    # The other outputs are still settled and reported.
                    made.causes.append(_cause_of(exc))
        if codes := [cause.code for made in report.outputs.values() for cause in made.causes]:
            say_failed(self.client, answer, form.run, codes)
        return report

    def _same_code(self, measured: ProcessMeasurement) -> bool:
        """Whether code and packages are as in the intent. Code that can no longer be measured counts as changed."""
        try:
            again = measure_process(self.plan.command, Path(self.plan.folder), self.plan.code)
            installed = measured.context is None or measure_distributions(sys.path) == own_distributions()
        except ConfigError:
            return False
        return again.digest == measured.digest and installed

    def _report(self, answer: StepAnswer) -> ProcessReport:
        """The report before the command is started."""
        plan = self.plan
        return ProcessReport(
            outcome=answer.outcome,
            intent=answer.intent,
            run=plan.run,
            permit=answer.permit,
            way=answer.way,
            causes=list(answer.causes),
            needs=list(answer.needs),
            votes=dict(answer.votes),
            outputs={
                name: MadeOutput(each.asset, str(file_apart(plan.path(each.file), kept_in(answer))))
                for name, each in plan.outputs.items()
            },
        )

    def _form(self, measured: ProcessMeasurement) -> StepForm:
        plan = self.plan
        credential, ticket = authority(preview_of(os.environ) or plan.credential, plan.ticket)
        return StepForm(
            orchestrator="comity-exec",
            run=plan.run,
            step=plan.step,
            job=plan.job,
            code=measured.digest,
            outputs=[
                OutputForm(
                    each.asset,
                    each.partition,
                    list(each.columns) if each.columns is not None else None,
                    media_type_of(each),
                    reversible=each.versions > 0,
                    isolates=True,
                    samples=each.format != "file",
                    external_effect=each.external_effect,
                )
                for each in plan.outputs.values()
            ],
            inputs=[InputForm(each.asset, each.partition) for each in plan.inputs.values()],
            location=plan.location,
            revision=plan.revision,
            purpose=plan.purpose,
            credential=credential,
            ticket=ticket,
            context=measured.context,
            wait_s=min(plan.wait_s, WAIT_SLICE_S) or 5.0,
            together=True,
        )

    def _tell(self, answer: StepAnswer, needs: str, _left_s: float) -> None:
        needs = needs if answer.outcome == "defer" else "a quorum in reach"
        self.say(f"intent {answer.intent[:16]} waits for {needs}")

    def _all_permitted(self, answer: StepAnswer) -> dict[str, PermittedOutput]:
        """The permitted part of each output. A command cannot leave out outputs, so it needs a permit for all.

        Raises:
            UnwritableError: one of them may not be made.
        """
        if answer.outcome == "ungoverned":
            preview = preview_of(os.environ)
            if preview and not is_branch_deployment(os.environ):
                said = (
                    f"no policy covers these files, so {preview} would put them in the place of production's"
                )
                raise UnwritableError(TermForm("preview_not_apart", {"realm": preview}, message=said))
            return {}
        found: dict[str, PermittedOutput] = {}
        for name, output in self.plan.outputs.items():
            for each in answer.outputs:
                if each.partition == output.partition and _is(each.asset, output.asset):
                    found[name] = each
            if name not in found:
                term = TermForm("output_not_listed", {"asset": output.asset, "partition": output.partition})
                raise UnwritableError(term)
            if found[name].mode not in ("execute", "restrict"):
                raise UnwritableError(TermForm("output_excluded", {"asset": found[name].asset}))
            if output.format == "file":
                require_whole(found[name])
            elif not output.narrows:
                require_met_by_work(found[name])
        return found

    def _inputs(self, folder: WorkFolder, answer: StepAnswer, report: ProcessReport) -> dict[str, str]:
        """Verify the inputs, and copy them for the process. Returns the environment variables with their paths."""
        found: dict[str, str] = {}
        for name, each in self.plan.inputs.items():
            governed = answer.governed_inputs
            verified = each.partners or governed is None or any(_is(name, each.asset) for name in governed)
            file = self.plan.path(each.file)
            read, actuation = read_input(
                self.client, answer.intent, each, file, verified=verified, way=kept_in(answer)
            )
            found[f"COMITY_INPUT_{name.upper()}"] = str(folder.put_input(name, file, read))
            if actuation:
                report.inputs[name] = actuation
        return found

    def _words(self, answer: StepAnswer, permitted: Mapping[str, PermittedOutput]) -> dict[str, str]:
        """The environment variables that describe the permit."""
        allowed = {
            name: {
                "mode": each.mode,
                "columns": each.columns,
                "all_columns": each.all_columns,
                "obligations": [{"code": term.code, **term.parameters} for term in each.obligations],
            }
            for name, each in permitted.items()
        }
        return {
            "COMITY_INTENT": answer.intent,
            "COMITY_PERMIT": answer.permit,
            "COMITY_RUN": self.plan.run,
            "COMITY_WAY": answer.way,
            "COMITY_PERMITTED": json.dumps(allowed, separators=(",", ":")),
        }


@dataclass(frozen=True, slots=True)
class _Output:
    """One output of the command.

    `same`: whether the code is unchanged since the intent. `left`: whether processes of the command may still write.
    """

    name: str
    way: str
    planned: PlannedOutput
    file: Path
    duration_ms: int
    same: bool
    left: bool

    def put_plain(self, place: Path, made: MadeOutput) -> None:
        """Put an output in place that no policy covers. It gets no record.

        Raises:
            FileError: a process may still write it, or the disk refuses.
        """
        self._require_finished()
        found = read_file(place)
        if found is None:
            made.causes.append(self._not_written(self.planned.asset))
            return
        AssetFolder(self.file.parent, shared=False).write(self.file, found.data)
        made.became = "ungoverned"

    def settle(self, place: Path, output: BegunOutput, made: MadeOutput) -> None:
        """Stage an output and read it back. Then promote, take away or discard it, according to the way and the permit.

        `made` has the result so far, even if this raises an error.

        Raises:
            FileError: the disk refuses.
            NodeError: the node gives no answer.
        """
        permitted, put_back = output.permitted, output.start.put_back
        storage = storage_of(self.planned, self.file, self.way)
        slot = Slot(tuple(self.planned.asset.split("/")), self.planned.partition)
        if not (self.left or os.path.lexists(place)):
            made.causes.append(self._not_written(permitted.asset))
            return
        if put_back:
            # The newest version was rolled back. The new version must follow the one that stands.
            storage.put_back(slot, put_back)
        try:
            self._require_finished()
            staged = storage.stage(slot, self._prepared(storage, place, permitted))
        except UnwritableError as exc:
            made.causes.append(exc.cause)
            return
        except FileError as exc:
            # A folder, a link, a pipe, or a file that may still grow: it is not copied, and the record names no bytes.
            made.became, made.causes = "discarded", [_cause_of(exc)]
            nothing = Measured(hashlib.sha256().hexdigest(), 0, media_type_of(self.planned), 0, ())
            with contextlib.suppress(*DENIED):
                output.discard(nothing, made.causes[0])
            return
        found: Measured | UnwritableError
        try:
            found = replace(storage.verify(staged, permitted, NOTHING), dataset=storage.dataset(slot))
            if not self.same:
                message = "files of the code were changed while it ran, or its packages"
                raise UnwritableError(TermForm("context_drifted", message=message))
            made.became = "not_made" if self.way == "dry_run" else "unanswered"
        except UnwritableError as exc:
            found = exc
            made.became, made.causes = "discarded", [exc.cause]
        try:
            kept = staged.prepared.restricted
            said = output.record(storage, staged, found, self.duration_ms, kept.withheld if kept else ())
        except UnwritableError:
            return
        except DENIED as exc:
            made.became, made.causes = "not_recorded", [TermForm(exc.code, message=exc.message)]
            return
        made.actuation = said.actuation
        if kept is not None:
            made.columns_withheld, made.rows_withheld = list(kept.columns_withheld), kept.rows_withheld
            made.changes = changes_of(kept, permitted, self.planned)
        if self.way == "dry_run":
            storage.discard(staged)
            made.became = "taken_away"
            return
        made.became = "not_in_place"
        storage.promote(slot, staged, decoded_sidecar(said.sidecar))
        made.became = "kept_apart" if is_kept_apart(self.way) else "promoted"

    def _require_finished(self) -> None:
        """Check that no process of the command can still write.

        Raises:
            FileError: one can.
        """
        if self.left:
            raise FileError(
                f"{self.planned.asset} may be unfinished: processes that the command has started outlast it; have the"
                " command wait for them"
            )

    def _not_written(self, asset: str) -> TermForm:
        """The cause if the command wrote no output. It also helps if the command writes to `file` directly."""
        message = (
            f"the command wrote no {asset}: it is to write to the path in the environment variable"
            f" {_variable_of(self.name)}, from where it is put in place as {self.file}"
        )
        return TermForm("file_missing", {"asset": asset}, message=message)

    def _prepared(self, storage: FilesStorage, place: Path, permitted: PermittedOutput) -> PreparedFile:
        """The output that the command wrote, or a sample of its rows if the way is `sampled`.

        Raises:
            UnwritableError: a sample is needed, and the output is not a table.
        """
        written = storage.adopt(self.planned.written(place), permitted, narrows=self.planned.narrows)
        problem = written.beyond
        if problem is not None and self.planned.format == "csv" and "`" in str(problem):
            where = f"Settings belong below [outputs.{self.name}] in the intent file"
            cause = replace(problem.cause, message=f"{problem}. {where}")
            written = replace(written, beyond=UnwritableError(cause))
        if self.way != "sampled" or written.beyond is not None:
            return written
        from comity.steps.tables.arrow import written_table

        sample = sample_of(written_table(written.data, storage.form))
        return replace(storage.prepare(sample), adopted=True, restricted=written.restricted)


def _variable_of(name: str) -> str:
    """The environment variable that tells a command where to write an output."""
    return f"COMITY_OUTPUT_{name.upper()}"


def _cause_of(exc: FileError | NodeError) -> TermForm:
    code = exc.code if isinstance(exc, NodeError) else "file_unusable"
    return TermForm(code, message=str(exc))


def _is(whole: str, named: str) -> bool:
    """Whether a whole id belongs to a named asset. Own assets may be named without their member."""
    return asset_spelled(named) in (whole, whole.partition("/")[2])


def _refused(report: ProcessReport, causes: list[TermForm]) -> ProcessReport:
    """The report of a process that this machine does not start, although the members permit something."""
    report.outcome = "refuse"
    report.causes = causes
    return report

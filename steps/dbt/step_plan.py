"""Turns a step's permit into a plan for dbt, and keeps that plan up to date, under Dagster and `comity dbt`."""

from __future__ import annotations

import logging
import secrets
import shutil
import sys
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import mkdtemp

from comity.node.client import (
    CodedReason,
    NodeClient,
    NodeError,
    OmittedOutput,
    PermittedOutput,
    SourceManifest,
    StepRequest,
)
from comity.node.client.column_schemas import ColumnClassesRequest
from comity.node.client.model_lineage import ModelLineage, ModelLineageClient
from comity.node.client.permit_values import PermitValues
from comity.node.client.problems import format_truncated_list
from comity.node.client.relation_schemas import InputRelation, RelationsRequest, RelationsResponse
from comity.node.client.stored_data_client import fetch_relations
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.changed_views import describe_changed_view
from comity.steps.dbt.follow_up_channel import FollowUpServer
from comity.steps.dbt.follow_ups import (
    FollowUpRequest,
    FollowUpResponse,
    SourcesByModel,
    describe_failure,
    request_follow_up,
)
from comity.steps.dbt.missing_inputs import MISSING_INPUT
from comity.steps.dbt.plan import DbtGuard, DbtPlan, ModelResult, ModelResultsFile, write_plan
from comity.steps.dbt.remembered_lineage import fetch_model_lineage, list_model_codes, save_model_lineage
from comity.steps.dbt.view_adoption import adopt_views
from comity.steps.dbt.view_records import (
    fetch_records_behind,
    has_rebuilt_source,
    is_recorded_view,
    list_source_names,
)
from comity.steps.lifecycle.errors import StepError, StepRefused, translate_node_error
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient


class StepPlan:
    """The plan that says which of a step's dbt models may be built, and the files through which dbt reports back.

    Attributes:
        ids: The unique ID in dbt of each asset name.
        lock: Hold this while recording a model, so that a follow-up decision doesn't replace its permit meanwhile.
        follow_up_errors: Why a follow-up decision stopped a model, keyed by asset name.
        name_source: Returns the asset name of the source with a given unique ID, or `""` if that is unknown.
    """

    def __init__(self, ids: Mapping[str, str], without_digest: Iterable[str] = ()) -> None:
        self.ids = ids
        self.lock = threading.RLock()
        self.follow_up_errors: dict[str, StepError] = {}
        self.name_source: Callable[[str], str] = lambda _: ""
        self._codes: dict[str, str] = {}
        self._revised_at: dict[str, int] = {}
        """The revision of the plan in which each model's terms last changed."""
        self._server: FollowUpServer | None = None
        self._folder = Path(mkdtemp(prefix="comity-dbt-"))
        self._remove_folder = weakref.finalize(self, shutil.rmtree, self._folder, ignore_errors=True)
        self._results = ModelResultsFile(self._folder / "results.jsonl")
        self.plan = DbtPlan({}, [], str(self._results.path), None, [ids[name] for name in without_digest])

    def close(self) -> None:
        """Delete the plan and results files now. Otherwise, they last until the process exits normally."""
        if self._server is not None:
            self._server.close()
        self._remove_folder()

    def set_plan(
        self,
        outputs: Iterable[PermittedOutput],
        sources: SourceManifest | None,
        refused: Iterable[OmittedOutput] = (),
    ) -> None:
        """Set the models that dbt may build, and the permit for each.

        One statement builds all partitions of a model, so they share the same permit.
        """
        # Pseudonym keys and filter lists are passed only to a command that actually runs.
        models = {
            self.ids[AssetName.from_id(output.asset).path]: replace(output, values=None) for output in outputs
        }
        stopped = {
            self.ids[name]: cause for name, cause in _iter_failing_refusals(refused) if name in self.ids
        }
        left_out = sorted(set(self.ids.values()) - models.keys() - stopped.keys())
        code = sources or SourceManifest()
        model_sources = {
            self.ids[name]: at for name, at in code.assets.items() if self.ids.get(name) in models
        }
        self.plan = replace(
            self.plan,
            models=models,
            left_out=left_out,
            stopped=stopped,
            sources=replace(code, assets=model_sources),
        )

    def load_relations(self, step: StepLifecycle, defined: Mapping[str, str]) -> None:
        """Add to the plan what the node remembers about the relations that the step may write and read.

        `defined` has the unique ID of each of the project's models, keyed by asset name.
        """
        read = self._list_read_models(step.request, defined)
        retaining = self.ids.keys() & {spec.asset for spec in step.request.outputs if spec.keeps_rows}
        request = RelationsRequest(
            list(self.ids),
            read,
            defined=list(defined),
            with_gaps=True,
            retaining=sorted(retaining) if step.has_permit else [],
            with_filtered_outputs=step.has_permit,
        )
        self._set_relations(fetch_step_relations(step, request), defined)
        self.plan = replace(
            self.plan,
            defined_assets=list(defined),
            names={model: name for name, model in defined.items()},
            is_preview=bool(step.response.apart),
            is_waived=step.input_facts.is_waived,
        )
        self._load_view_records(partial(fetch_step_relations, step), step.request, defined)
        for recorded in self.plan.view_records.values():
            recorded.permits[:] = map(step.exports.apply_local_settings, recorded.permits)

    def _load_view_records(
        self,
        fetch: Callable[[RelationsRequest], RelationsResponse],
        request: StepRequest,
        defined: Mapping[str, str],
    ) -> None:
        """Add to the plan the records that dbt needs in order to check the views that it doesn't build."""
        exports = [name for name, model in defined.items() if model in self.plan.relations.export_relations]
        views = [first.asset for first, *_ in self.plan.inputs.values() if is_recorded_view(first)]
        records = fetch_records_behind(fetch, exports if self.plan.is_preview else [*exports, *views])
        inputs = sorted({spec.asset for spec in request.inputs})
        reads = {spec.asset: inputs if spec.reads is None else spec.reads for spec in request.outputs}
        if any(not self.ids.keys().isdisjoint(list_source_names(each)) for each in records.values()):
            records |= fetch_records_behind(fetch, set(inputs) - records.keys())
        self.plan = replace(self.plan, view_records=records, reads=reads)

    def list_outdated_views(self) -> list[str]:
        """Return the input views with a rebuilt source, which dbt hashes before it builds any model."""
        if self.plan.is_preview:
            return []
        return [first.asset for first, *_ in self.plan.inputs.values() if has_rebuilt_source(first)]

    def load_relations_in_audit_mode(
        self, client: NodeClient, step: StepRequest, defined: Mapping[str, str], preview: str
    ) -> None:
        """Load the part of `load_relations` that predictions need, without waiting for the node."""
        with suppress(NodeError):
            read = [] if preview else self._list_read_models(step, defined)
            request = RelationsRequest([], read, realm=preview, defined=list(defined), with_gaps=True)
            fetch = partial(fetch_relations, RetryingClient(client, 0.0))
            known = fetch(request)
            # An input that was built in audit mode is rebuilt or adopted before its readers are enforced.
            inputs = [each for each in known.inputs if "audit_mode" not in each.gaps]
            self._set_relations(replace(known, inputs=inputs), defined)
            if not preview:
                self._load_view_records(fetch, step, defined)
                self.plan = replace(self.plan, names={model: name for name, model in defined.items()})

    def _list_read_models(self, step: StepRequest, defined: Mapping[str, str]) -> list[PartitionName]:
        read = (spec for spec in step.inputs if spec.asset in defined and spec.asset not in self.ids)
        return [PartitionName(spec.asset, spec.partition) for spec in read]

    def _set_relations(self, known: RelationsResponse, defined: Mapping[str, str]) -> None:
        inputs = defaultdict[str, list[InputRelation]](list)
        for recorded in known.inputs:
            inputs[defined[recorded.asset]].append(recorded)
        roles = {defined[name]: role for name, role in known.roles.items()}
        self.plan = replace(
            self.plan, relations=replace(known, inputs=[], roles={}), roles=roles, inputs=inputs
        )

    def fetch_lineage(self, client: NodeClient, request: StepRequest) -> None:
        self.load_lineage(request, fetch_model_lineage(client, list(self.ids)))

    def load_lineage(self, request: StepRequest, remembered: Mapping[str, ModelLineage]) -> None:
        """Let dbt reuse the traces that the node remembers, and prepare `save_lineage`."""
        self._codes = list_model_codes(request)
        lineage = {
            self.ids[name]: each
            for name, each in remembered.items()
            if name in self.ids and each.code == self._codes.get(name)
        }
        names = {model: name for name, model in self.ids.items()} | self.plan.names
        codes = {self.ids[name]: code for name, code in self._codes.items() if name in self.ids}
        self.plan = replace(self.plan, lineage=lineage, names=names, codes=codes)

    def save_lineage(self, client: NodeClient) -> bool:
        """Have the node remember what dbt has traced outside a preview, and return whether there was anything."""
        traced = {self.plan.names.get(each.asset, ""): each for each in self._results.pop_lineage()}
        if not self.plan.is_preview:
            # Audit mode never fails a step.
            with suppress(NodeError):
                reporter = ModelLineageClient(RetryingClient(client, 0.0))
                reporter.report_hook_targets("", self._results.read_hook_targets())
        if traced and not self.plan.is_preview:
            save_model_lineage(client, self._codes, traced)
        return bool(traced)

    def follow_up(
        self, step: StepLifecycle, log: Callable[[str, int], None], request: FollowUpRequest
    ) -> FollowUpResponse:
        """Request a follow-up decision if dbt has traced new sources, and return the terms that dbt lacks."""
        if request.hidden_source:
            name = self.name_source(request.hidden_source)
            is_unknown = bool(name) and _is_unknown(step.client, name)
            return FollowUpResponse(request.revision, is_source_unknown=is_unknown)
        with self.lock:
            failed = self._request_decision(step, log, request.traced) if request.traced else {}
            if request.changed_views:
                failed |= self._cite_current_views(step, log, request.changed_views)
            if request.untraced or request.hook_targets:
                failed |= self._report_untraced_writes(step, request)
            if request.revision == self.plan.revision:
                return FollowUpResponse(request.revision, stopped=failed)
            models: dict[str, PermittedOutput] = {}
            for model, revision in self._revised_at.items():
                if revision > request.revision:
                    models[model] = self.plan.models[model]
            values = next((output.values for output in step.list_unrecorded_outputs().values()), None)
            return FollowUpResponse(self.plan.revision, models, self.plan.stopped | failed, values)

    def _report_untraced_writes(
        self, step: StepLifecycle, request: FollowUpRequest
    ) -> dict[str, CodedReason]:
        """Tell the node what dbt is about to write, and return the models that must stop because that has failed."""
        client = ModelLineageClient(step.client)
        builds = {name: request.untraced[key] for name, key in self.ids.items() if key in request.untraced}
        try:
            client.report_hook_targets(step.response.intent, request.hook_targets)
            if builds:
                client.report_untraced_builds(step.response.intent, builds)
        except NodeError as exc:
            error = translate_node_error(StepRefused, "Cannot report the start of the build", exc)
            return dict.fromkeys(
                request.untraced or self.plan.models,
                CodedReason("restriction_not_enforceable", message=str(error)),
            )
        # The step's later commands must recognize the rows that a failed build has left.
        for name, build in builds.items():
            if build.left_digest and (unrecorded := self.plan.relations.unrecorded.get(name)):
                unrecorded.untraced.append(build)
        return {}

    def _cite_current_views(
        self, step: StepLifecycle, log: Callable[[str, int], None], views: list[ModelResult]
    ) -> dict[str, CodedReason]:
        """Record changed views again and continue under a permit that cites them. Return the models that must stop."""
        measured = {self.plan.names[view.model]: view for view in views}
        request = RelationsRequest(
            inputs=list(map(PartitionName, measured)), with_permits=True, with_gaps=True
        )
        read = {spec.asset for spec in step.request.inputs}
        try:
            latest = {each.asset: each for each in fetch_step_relations(step, request).inputs}
            problems = adopt_views(step, measured, latest)
            recorded = fetch_step_relations(step, request).inputs
            current = [each for each in recorded if each.asset in read and each.asset not in problems]
            if current:
                step.cite_input_versions({(each.asset, ""): each.generation for each in current})
        except StepError as error:
            # The step has given up its earlier permit, so no model may use it.
            names = format_truncated_list(sorted(measured))
            text = f"This run needed a new decision, because a view that it reads has new rows ({names}). {error}"
            cause = CodedReason(next(iter(error.codes), "content_changed"), message=text)
            stopped = dict.fromkeys(self.plan.models, cause)
            self.plan = replace(self.plan, stopped=stopped | self.plan.stopped)
            return stopped
        for each in current:
            log(
                f"The view {each.asset} has new rows, so it was recorded again without a build.", logging.INFO
            )
        inputs = {measured[each.asset].model: [each] for each in current}
        self.plan = replace(self.plan, inputs=self.plan.inputs | inputs)
        if current:
            # The views may have passed on new classes.
            started = self._results.list_started()
            self._revise_plan(step, {name for name, model in self.ids.items() if model in started}, {})

        # The new start may have refused more models.
        stopped = dict(self.plan.stopped)
        # A waiver accepts an input that may differ from its record.
        for name in () if step.input_facts.is_waived else problems:
            for spec in step.request.outputs:
                if spec.asset in self.ids and (spec.reads is None or name in spec.reads):
                    stopped[self.ids[spec.asset]] = describe_changed_view(name, problems[name])
        return stopped

    def list_overwritten(self) -> list[str]:
        """Return the assets whose tables dbt has replaced, but whose follow-up decisions haven't been granted."""
        models = self._results.list_overwritten()
        return [name for name, model in self.ids.items() if model in models]

    def _request_decision(
        self, step: StepLifecycle, log: Callable[[str, int], None], traced: SourcesByModel
    ) -> dict[str, CodedReason]:
        """Revise the plan, or return the causes that stop the traced models. A later dbt command may try again."""
        names = {model: name for name, model in self.ids.items()}
        sources = {names[model]: columns for model, columns in traced.items()}
        started = {names[model] for model in self._results.list_started() - traced.keys() if model in names}
        columns = {name for result in self._results.read_latest().values() for name in result.columns}
        earlier_intent = step.response.intent
        try:
            errors = request_follow_up(
                step, sources, started, columns, log, overwritten=self.list_overwritten()
            )
        except StepError as error:
            self.follow_up_errors |= dict.fromkeys(sources, error)
            return dict.fromkeys(traced, describe_failure(error))
        self.follow_up_errors |= errors
        stopped = {self.ids[name]: describe_failure(error) for name, error in errors.items()}
        self._revise_plan(step, started if step.response.intent != earlier_intent else self.ids, stopped)
        return {}

    def _revise_plan(
        self, step: StepLifecycle, unchanged: Collection[str], stopped: dict[str, CodedReason]
    ) -> None:
        """Give the unrecorded models the step's current terms, except for those named in `unchanged`."""
        models: dict[str, PermittedOutput] = {}
        for slot in step.list_unrecorded_outputs():
            name = AssetName.from_id(slot.asset).path
            if name in self.ids and name not in unchanged:
                models[self.ids[name]] = replace(step.require_permitted_output(*slot), values=None)
        revision = self.plan.revision + 1
        self._revised_at |= dict.fromkeys((*models, *stopped), revision)
        self.plan = replace(
            self.plan,
            models=self.plan.models | models,
            stopped=self.plan.stopped | stopped,
            revision=revision,
        )

    def serve_follow_ups(self, step: StepLifecycle, log: Callable[[str, int], None]) -> None:
        """Accept requests for follow-up decisions from the dbt processes that the step starts."""
        # Without a socket, only the models that need one fail.
        with self.lock, suppress(OSError):
            if self._server is None:
                self._server = FollowUpServer(str(self._folder / "step"), partial(self.follow_up, step, log))
                self.plan = replace(self.plan, channel=self._server.path)

    def stop_model(self, cause: CodedReason) -> bool:
        """Make dbt refuse the asset in a cause's parameters and skip its descendants, if that asset is a model."""
        model = self.ids.get(AssetName.from_id(str(cause.parameters["asset"])).path)
        if model is not None:
            self.plan = replace(self.plan, stopped=self.plan.stopped | {model: cause})
        return model is not None

    def stop_readers(self, request: StepRequest, errors: Mapping[str, StepError]) -> None:
        """Make dbt refuse the models that read the inputs in `errors`, or raise an error if all of the models do."""
        for name, error in errors.items():
            readers = {spec.asset for spec in request.outputs if spec.reads is None or name in spec.reads}
            if readers >= self.ids.keys():
                raise error
            cause = CodedReason(next(iter(error.codes), "content_changed"), message=str(error))
            stopped = {self.ids[reader]: cause for reader in readers if reader in self.ids}
            self.plan = replace(self.plan, stopped=self.plan.stopped | stopped)

    def mark_approved(self, assets: Iterable[str]) -> None:
        """Make dbt refuse these assets if they read environment variables, which the step's approval doesn't cover."""
        names = {AssetName.from_id(asset).path for asset in assets}
        self.plan = replace(self.plan, approved=[model for name, model in self.ids.items() if name in names])

    def require_full_refresh(self, names: Iterable[str]) -> None:
        """Make dbt refuse to keep the existing rows of these models, whose records were lost in a restore."""
        self.plan = replace(self.plan, with_lost_rows=[self.ids[name] for name in names])

    def set_audit_plan(self, exports: Iterable[PermittedOutput]) -> None:
        """Set a plan without permits, in which dbt builds models unchanged and reports the columns of `exports`."""
        models = {self.ids[AssetName.from_id(output.asset).path]: output for output in exports}
        self.plan = replace(self.plan, models=models, in_audit_mode=True)

    def set_guard(self, guard: DbtGuard | None) -> None:
        """Make dbt run without permits, but refuse to build the models that `guard` identifies as protected."""
        self.plan = replace(self.plan, in_audit_mode=True, guard=guard)

    def build_governed_command(self, command: Sequence[str], values: PermitValues | None) -> list[str]:
        """Write the plan to a file, and return a command that runs dbt with that plan enforced.

        Each command gets its own plan file, because the dbt process deletes a plan file that contains keys.
        """
        path = self._folder / f"plan-{secrets.token_hex(8)}.json"
        # The bridge also calls this method with no dbt arguments, to find out whether dbt is governed. That command
        # never runs.
        write_plan(path, replace(self.plan, values=values if command[1:] else None))
        return [sys.executable, "-P", "-m", "comity.steps.dbt", str(path), *command[1:]]


def _is_unknown(client: NodeClient, name: str) -> bool:
    """Check whether the node confirms that it has neither a record nor column classes for an asset."""
    with suppress(NodeError):
        known = client.find_column_classes(ColumnClassesRequest(name, []))
        return not known.is_recorded and not known.classes
    return False


def fetch_step_relations(step: StepLifecycle, request: RelationsRequest) -> RelationsResponse:
    """Look up relations in a step's environment, raising `StepError` if the request fails."""
    try:
        return fetch_relations(
            step.client, replace(request, intent=step.response.intent, realm=step.response.apart)
        )
    except NodeError as exc:
        raise translate_node_error(
            StepRefused, "Cannot look up the tables of the step's dbt models", exc
        ) from exc


def _iter_failing_refusals(refused: Iterable[OmittedOutput]) -> Iterator[tuple[str, CodedReason]]:
    """Yield the name and cause of each omitted model that must fail, instead of being skipped.

    Those are the exports whose allowlisted columns are all personal, and the readers of an input without a record.
    """
    for output in refused:
        name = AssetName.from_id(output.asset).path
        causes = {cause.code: cause for cause in output.causes}
        if {"personal_kept", "extent_empty"} <= causes.keys():
            yield name, replace(causes["personal_kept"], message=f"{name}: {format_skip_reason(output)}")
        elif MISSING_INPUT in causes:
            yield name, replace(causes[MISSING_INPUT], message=f"{name}: {format_skip_reason(output)}.")


def format_skip_reason(output: OmittedOutput) -> str:
    return "\n  - ".join(cause.message or cause.code for cause in (*output.causes, *output.needs))

"""Starts the permitted models of a `comity dbt` command, and records each one that dbt builds."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from comity.libraries.export_detection import get_dbt_folder, get_dbt_schema, suggest_export
from comity.libraries.sql_tracing.dbt_manifest import get_dbt_subject_column
from comity.node.client import CodedReason, NodeError, PermittedOutput
from comity.node.client.relation_schemas import InputRelation, RelationsRequest
from comity.node.client.stored_data_schemas import BLOCKING_GAPS, PartitionName
from comity.node.client.subject_client import fetch_permit_values
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.dbt.dbt_log import log_to_dbt
from comity.steps.dbt.file_writes import describe_model_code
from comity.steps.dbt.governed_models import PermitEnforcer
from comity.steps.dbt.hook_effects import report_hook_effects, watch_hooks
from comity.steps.dbt.hook_writes import protect_exports
from comity.steps.dbt.internals import (
    check_parsed_manifest,
    disable_continue_on_error,
    install_enforcement_hooks,
)
from comity.steps.dbt.relation_rules import RelationRules
from comity.steps.dbt.step_models import DbtModels, find_unsupported_model
from comity.steps.dbt.step_plan import fetch_step_relations
from comity.steps.dbt_command.task import DbtTask
from comity.steps.lifecycle.errors import (
    DENIAL_ERRORS,
    StepError,
    StepRefused,
    WriteRefused,
    translate_node_error,
    translate_store_errors,
)
from comity.steps.lifecycle.permit_requests import PERMITTED_OUTCOMES
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.stored_lists import (
    ListCopy,
    RecordedList,
    describe_hashed_copy,
    iter_store_copies,
)
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.lifecycle.withheld_messages import iter_withheld_log_messages
from comity.steps.project_stores.stored_content import UNREAD, ProjectStoreInput
from comity.steps.storage.interfaces import AssetPartition, MeasuredVersion


def build_refusal(cause: CodedReason) -> StepRefused:
    return StepRefused(cause.message, [cause])


def start_models(task: DbtTask, step: StepLifecycle, models: DbtModels) -> None:
    """Have the node record that the permitted models are starting, and make dbt enforce their permits.

    Raises:
        `StepError`: if no model may be built with this target, these inputs, or these source files.
    """
    found = {name: step.find_output(name, "") for name in models.ids}
    outputs = {name: output for name, output in found.items() if output and output.mode in PERMITTED_OUTCOMES}
    models.set_plan(outputs.values(), step.request.sources if step.response.holds_sources else None)
    models.load_relations(step, task.project.models)
    models.name_source = task.project.get_name
    models.load_lineage(step.request, task.lineage)
    if cause := RelationRules(models.plan.relations).find_destination_problem(task.relations.values()):
        raise build_refusal(cause)
    if outputs:
        for name, output in outputs.items():
            _check_model(task, step, models, name, output)
        check_model_writes(task, step, models)
        _collect_input_facts(task, step, models)
        _compare_filter_lists(task, step)
        step.stop_output = models.stop_model
        input_kinds = step.classify_inputs(unread="unhashed")
        for name in models.list_outdated_views():
            input_kinds[name] = "hash_on_read"
        try:
            step.start(
                list(outputs.values()),
                input_kinds=input_kinds,
                has_read=any(step.should_verify_input(spec.asset) for spec in step.request.inputs),
            )
        except StepError:
            refused = PermitEnforcer(models.plan)
            refused.load_manifest(task.manifest)
            refused.on_refused_start(task.adapter)
            raise
    values = next((output.values for output in step.response.outputs), None)
    enforcer = PermitEnforcer(
        replace(models.plan, values=values), partial(models.follow_up, step, log_to_dbt)
    )
    if problem := check_parsed_manifest(enforcer, task.manifest):
        raise build_refusal(CodedReason("context_drifted", message=problem))
    enforcer.load_manifest(task.manifest)
    enforcer.announce_hook_targets()
    disable_continue_on_error(task.manifest, task.relations)
    install_enforcement_hooks(enforcer)
    watch_hooks(models.plan, partial(report_hook_effects, step, models.plan))
    protect_exports(models.plan, models.plan.relations)


def check_model_writes(task: DbtTask, step: StepLifecycle, models: DbtModels) -> None:
    """Make dbt refuse models that would write protected data to files. In audit mode, only predict the refusal."""
    project = task.project
    outputs = [
        describe_model_code(
            name, project.manifest, project.get_node(name), is_unread=name not in project.read_assets
        )
        for name in models.ids
    ]
    step.exports.check_direct_writes(step.response, outputs, models.stop_model)


def _check_model(
    task: DbtTask, step: StepLifecycle, models: DbtModels, name: str, output: PermittedOutput
) -> None:
    """Refuse a permit that dbt can't comply with, and warn about a model that seems to send its data elsewhere."""
    project = task.project
    node = task.project.get_node(name)
    way = step.response.way
    if cause := find_unsupported_model(
        name, get_dbt_subject_column(project.manifest, project.ids[name]), way
    ):
        # The execution mode is the same for all models.
        if way != "staged":
            raise build_refusal(cause)
        models.stop_model(replace(cause, parameters={"asset": output.asset}))
    reason = suggest_export(
        name, group=project.get_group(name), folder=get_dbt_folder(node), schema=get_dbt_schema(node)
    )
    step.exports.warn_if_location_suggests_export(output, reason)
    if project.is_view(name):
        step.view_outputs[output.asset] = project.parents[name]


def look_up_filtered_assets(task: DbtTask, step: StepLifecycle) -> dict[str, bool]:
    models = task.project.models
    return {asset: AssetName.from_id(asset).path in models for asset in step.response.filtered_assets}


def _collect_input_facts(task: DbtTask, step: StepLifecycle, models: DbtModels) -> None:
    """Hash the tables whose records have gaps, because without an event log nothing else can close or prove a gap."""
    project = task.project
    facts = step.input_facts
    facts.defined_assets.update(look_up_filtered_assets(task, step))
    inputs = [spec.asset for spec in step.request.inputs if step.should_verify_input(spec.asset)]
    retained = list(filter(project.is_incremental, models.ids)) if step.response.restore_periods else []
    evidence = {name: project.collect_write_evidence(name) for name in inputs}
    sources = {name: {name}.union(*each.view_sources.values()) for name, each in evidence.items()}
    not_rebuilt = set[str]().union(*sources.values()).difference(models.ids)
    names = {*inputs, *retained, *not_rebuilt} & project.models.keys()
    request = RelationsRequest(inputs=list(map(PartitionName, sorted(names))), with_gaps=True)
    with_lost_rows = list[str]()
    with_lost_writes = set[str]()
    mismatched = set[str]()
    for recorded in fetch_step_relations(step, request).inputs:
        if not recorded.gaps or recorded.is_elsewhere(task.get_relation(project.ids[recorded.asset])):
            continue
        if recorded.asset in models.ids:
            if not facts.is_waived and _has_lost_rows(task, recorded):
                with_lost_rows.append(recorded.asset)
            continue
        content = task.hash_table(project.ids[recorded.asset]) if recorded.digest else None
        if content is None:
            continue
        if content.digest == recorded.digest:
            if recorded.asset in evidence:
                _report_verified_read(step, recorded.asset, content)
        # A view's rows can also change without a write, so a different hash doesn't prove that one was lost.
        elif "restore" in recorded.gaps and not project.is_view(recorded.asset):
            with_lost_writes.add(recorded.asset)
        elif BLOCKING_GAPS.isdisjoint(recorded.gaps):
            mismatched.add(recorded.asset)
    models.require_full_refresh(with_lost_rows)
    for name, each in evidence.items():
        facts.writes[name] = replace(
            each,
            lost_writes=list(map(PartitionName, sorted(sources[name] & with_lost_writes))),
            hash_mismatches=list(map(PartitionName, sorted(sources[name] & mismatched))),
        )


def _compare_filter_lists(task: DbtTask, step: StepLifecycle) -> None:
    """Compare each list that is a dbt source, and any copy in the default store, with its record."""

    def find_copies(source: str, recorded: RecordedList) -> list[ListCopy | None]:
        media_type = recorded.record.media_type
        in_warehouse = describe_hashed_copy(task.hash_source(source, media_type), media_type)
        return [in_warehouse, *iter_store_copies(recorded.asset, None)]

    for asset in step.own_filter_lists:
        name = AssetName.from_id(asset).path
        if (source := task.project.ids.get(name, "")) in task.manifest.sources:
            recorded = RecordedList(step.client, step.response, asset)
            state = recorded.compare(partial(find_copies, source, recorded))
            if state != "differs" and _is_source_ahead_of_list(task, step, source, asset):
                state = "differs"
            step.input_facts.lists[name] = state


def _is_source_ahead_of_list(task: DbtTask, step: StepLifecycle, source: str, asset: str) -> bool:
    names = (asset, AssetName.from_id(asset).path)
    filters = {
        (obligation.code, str(obligation.parameters["list"]))
        for output in step.response.outputs
        for obligation in output.obligations
        if obligation.code in LIST_FILTERS and obligation.parameters["list"] in names
    }
    # A preview's warehouse may differ from production's.
    if not filters or step.response.apart:
        return False
    try:
        values = fetch_permit_values(step.client, step.response.intent)
    except DENIAL_ERRORS:
        # Starting the step repeats the request, and reports the cause.
        return False
    except NodeError as exc:
        raise translate_node_error(StepRefused, f"Cannot verify the list {asset}", exc) from exc
    return any(task.has_unrecorded_exclusions(source, code, name, values) for code, name in filters)


def _report_verified_read(step: StepLifecycle, asset: str, content: MeasuredVersion) -> None:
    step.read_input(ProjectStoreInput(asset, lambda _: (content, UNREAD)), "")


def _has_lost_rows(task: DbtTask, recorded: InputRelation) -> bool:
    """Check whether an incremental model has rows from a build that a restore lost, and warn if that is unknown."""
    if {"restore", "lost_write"}.isdisjoint(recorded.gaps):
        return False
    if recorded.digest and (content := task.hash_table(task.project.ids[recorded.asset])):
        return content.digest != recorded.digest
    log_to_dbt(
        f"The node was restored after the latest record of {recorded.asset}, so the table may have rows whose classes"
        " were lost. If its SQL or an upstream model's has changed since the backup, build it with --full-refresh."
    )
    return "lost_write" in recorded.gaps


def record_model(step: StepLifecycle, models: DbtModels, name: str) -> NewVersion | None:
    """Have the node record a model that dbt has built. Return `None` if dbt had no batch to build.

    Raises:
        `StepError`: if the node doesn't record the model.
    """
    if (build_result := models.get_build_result(name)) is None:
        return None
    with translate_store_errors(WriteRefused, f"{name} was built but not recorded", step.response):
        (version,) = models.prepare_output(step, [AssetPartition.from_name(name, "")], build_result).write()
    models.warn_about_stored_failures(step, name)
    for level, message in iter_withheld_log_messages(name, [version]):
        log_to_dbt(message, level)
    return version

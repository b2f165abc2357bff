"""The last check before data is sent, for `comity export`, upload steps, exports, and queries.

Sending can't be undone, so the node answers from its state at that moment. It refuses if the rules have become
stricter, if an export has failed or still needs an inspection, if a list that the rows rely on can't be trusted, or if
a list has excluded someone new since the rows were filtered. The last condition doesn't apply while a withdrawal
period is running. It also refuses an export whose rows a partner still owns.

Spec: docs/spec/execution.md section 12.3.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import Final

from comity.node.access_checks.authorization import iter_unmet_conditions
from comity.node.access_checks.export_consent import require_step_waived, require_version_waived
from comity.node.access_checks.list_changes import ListChanges
from comity.node.access_checks.list_trust import STALE_LIST, require_lists_imported, require_trusted_lists
from comity.node.access_checks.output_refusals import OutputRefusals
from comity.node.access_checks.request import (
    AccessRequest,
    CoalitionPermit,
    CoalitionVersion,
    list_step_permits,
)
from comity.node.client.delivery_schemas import DBT_ORCHESTRATOR
from comity.node.client.problems import RequestRefusedError, parse_hex_id
from comity.node.client.step_schemas import SHOWN_BY, RefusalRequest, StartRequest, StepRequest
from comity.node.client.stored_data_schemas import ListReport
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import AppliedList
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.export_views import ExportView, iter_export_views
from comity.node.derived_state.exports import is_export
from comity.node.derived_state.gap_descriptions import format_version_label
from comity.node.derived_state.inspections import find_inspection
from comity.node.derived_state.list_tracing import ListTracer
from comity.node.derived_state.step_lists import StepLists
from comity.node.derived_state.versions import Version, is_adopted, is_sent_by_export, list_latest_versions
from comity.node.messages.escaping import quote_for_shell, quote_if_needed
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.bodies.execution import Start
from comity.protocol.bodies.outcome import Obligation

_CHANGED_TABLE: Final = (
    "A model has kept rows that differ from its record, as after plain dbt or a killed build."
)


@dataclass(frozen=True, slots=True)
class ConditionalRefusals:
    """The fields of a `StartResponse` whose names start with `refused_if`."""

    if_built: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    if_retained: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])
    if_changed: dict[str, dict[str, str]] = field(default_factory=dict[str, dict[str, str]])


class ListChangedError(RequestRefusedError):
    """A version can't be sent only because a list that it applied has changed, so filtering again is enough."""


def require_sendable(
    core: CoalitionCore,
    home: NodeDirectory,
    version: Version,
    *,
    is_second_run: bool = False,
    imported: Sequence[Version] | None = None,
) -> None:
    """Refuse to send a recorded version as it is.

    Args:
        is_second_run: Whether the version was written because of a `ListChangedError`. Entries that its own lists have
            gained since then wait for the next delivery, so that a busy list can't block a feed forever.
        imported: For `comity export`, the versions of the lists that it has read itself. Another run may have replaced
            one with an older copy before the permit.

    Raises:
        `RequestRefusedError`: `input_without_lineage`, or a refusal from `require_trusted_lists` or an access check.
    """
    table = version.body.asset
    if is_sent_by_export(core, version.body) and not is_export(core, table):
        raise _build_former_export_error(core, table)
    applied = ListTracer(core).trace(core, version)
    require_trusted_lists(core, home, {each.asset for each in applied if each.asset}, version.header.realm)
    if imported is not None:
        obligations = [
            Obligation(each.code, {"list": each.asset})
            for each in applied
            if each.asset and not each.is_missing
        ]
        names = [each.body.asset for each in imported]
        require_lists_imported(core, {each.asset for each in applied if each.generation}, names, obligations)
    _require_access(core, [(core, version)])
    require_version_waived(core, version, is_upload=is_sent_by_export(core, version.body))

    # Filtering again doesn't help if the rows were already outdated in the inputs.
    changes = ListChanges(core, home, version.header.realm)
    own = {each for each in applied if each.table == table and not each.retained_by}
    if outdated := changes.find_outdated(applied - own):
        raise RequestRefusedError(
            STALE_LIST, changes.describe(table, outdated), 409, changes.advise(table, outdated)
        )

    outdated = None if is_second_run else changes.find_outdated(own)
    for each, read in product(own, imported or ()):
        if read.body.asset == each.asset and changes.excludes_someone_new(each, read):
            outdated = each
    if outdated:
        error_type = RequestRefusedError if is_second_run else ListChangedError
        raise error_type(STALE_LIST, changes.describe(table, outdated), 409, _advise_rewrite(core, version))


def check_step_start(
    core: CoalitionCore, home: NodeDirectory, request: StartRequest, refusals: OutputRefusals
) -> ConditionalRefusals:
    """Call `require_step_may_proceed`, unless the request only adds outputs to a step that has already passed it."""
    permits = list_step_permits(core, parse_hex_id(request.intent, "intent"))
    # A retry reuses its permit, which may already have the report of an earlier refusal.
    records = (
        record for each in permits for record in each.core.record_set.list_permit_records(each.permit.id)
    )
    has_started = any(isinstance(record.body, Start) for record in records)
    if has_started and not (request.inputs or request.lists or request.may_send):
        return ConditionalRefusals()
    return require_step_may_proceed(
        core,
        home,
        permits,
        request.lists,
        may_send=request.may_send,
        defined_assets=request.defined_assets,
        refusals=refusals,
    )


def require_step_may_proceed(
    core: CoalitionCore,
    home: NodeDirectory,
    permits: Sequence[CoalitionPermit],
    reports: Sequence[ListReport] = (),
    *,
    may_send: bool = False,
    defined_assets: Mapping[str, bool] | None = None,
    refusals: OutputRefusals | None = None,
) -> ConditionalRefusals:
    """Refuse a step that relies on an untrusted list, or that would export or upload outdated rows.

    Args:
        may_send: Whether the runner can't rule out that the step uploads the exports that it reads.
        defined_assets: Whether the step's project still defines each of its filtered assets, if the runner knows.
        refusals: Collects the refusals of single outputs, if the step can build the others.

    Returns:
        The refusals that depend on whether the step's own outputs retain their rows, as in `StartResponse`.

    Raises:
        `RequestRefusedError`: as for `require_sendable`.
    """
    if not permits:
        return ConditionalRefusals()
    realm = permits[0].intent.header.realm
    step = StepLists(core, permits, may_send=may_send, defined_assets=defined_assets)
    return check_step_lists(core, home, step, realm, reports, defined_assets, refusals or OutputRefusals())


def check_step_lists(
    core: CoalitionCore,
    home: NodeDirectory,
    step: StepLists,
    realm: str,
    reports: Sequence[ListReport],
    defined_assets: Mapping[str, bool] | None,
    refusals: OutputRefusals,
) -> ConditionalRefusals:
    """Run the checks of `require_step_may_proceed`. Audit mode runs them too, with predicted permits."""
    for asset in sorted(step.list_relied_lists()):
        with refusals.catch(step.list_outputs_relying_on, asset):
            require_trusted_lists(core, home, [asset], realm, reports, defined_assets)

    # An export that the step passes on must meet the current rules.
    for table in step.list_former_exports():
        refusals.refuse(step.list_outputs_sending(table), _build_former_export_error(core, table))
    sent = defaultdict[str, list[CoalitionVersion]](list)
    for coalition, version in step.list_sent_inputs():
        if is_export(core, version.body.asset):
            sent[version.body.asset].append((coalition, version))
    for table, versions in sent.items():
        with refusals.catch(step.list_outputs_sending, table):
            _require_access(core, versions)
    require_step_waived(step, refusals)
    if not step.has_masks_or_filters:
        return ConditionalRefusals()

    changes = ListChanges(core, home, realm)
    _require_current_uploads(core, changes, step, refusals)

    conditional = ConditionalRefusals()
    for table in step.list_sent_outputs():
        if error := _find_list_refusal(core, changes, step, table, defined_assets or {}):
            refusals.refuse([table], error)
        _add_retention_refusals(conditional, changes, step, table)

    # An export view shows the new rows of a table even if the step doesn't build the view, or is refused it.
    for view in iter_export_views(core, realm) if step.is_dbt else ():
        for table in sorted(view.shown.intersection(step.list_outputs())):
            if outdated := changes.find_outdated(view.drop_reapplied(step.find_inherited_lists(table))):
                conditional.if_built.setdefault(view.asset, {})[table] = changes.explain(view.asset, outdated)
            _add_retention_refusals(conditional, changes, step, table, view)
    return conditional


def _add_retention_refusals(
    conditional: ConditionalRefusals,
    changes: ListChanges,
    step: StepLists,
    table: str,
    view: ExportView | None = None,
) -> None:
    """Add the outputs that must not retain their rows, if a table is sent or a view shows it."""
    export = view.asset if view else table
    # The step's own build of the view has been checked already, and may apply other masks and filters.
    key = f"{SHOWN_BY}{export}" if view else export
    for is_changed, messages in ((False, conditional.if_retained), (True, conditional.if_changed)):
        for source, lists in step.find_retainable_lists(table, is_changed=is_changed).items():
            if outdated := changes.find_outdated(view.drop_reapplied(lists) if view else lists):
                cause = f"{_CHANGED_TABLE} " if is_changed else ""
                messages.setdefault(key, {})[source] = cause + changes.explain(export, outdated)


def _find_list_refusal(
    core: CoalitionCore, changes: ListChanges, step: StepLists, table: str, defined_assets: Mapping[str, bool]
) -> RequestRefusedError | None:
    """Refuse a sent output whose rows were filtered with an outdated list, or would miss a list."""
    if outdated := changes.find_outdated(step.find_inherited_lists(table)):
        message = changes.describe(table, outdated)
        return RequestRefusedError(STALE_LIST, message, 409, changes.advise(table, outdated))
    if not is_export(core, table):
        return None
    if lost := step.find_lost_list(table):
        return _build_lost_list_error(core, table, lost, is_gone=lost.renamed_from in defined_assets)
    if misplaced := step.find_misplaced_list(table):
        return _build_misplaced_list_error(core, table, misplaced)
    if bypass := step.find_bypassed_list(table):
        return _build_bypass_error(core, changes, table, *bypass)
    return None


def _require_current_uploads(
    core: CoalitionCore, changes: ListChanges, step: StepLists, refusals: OutputRefusals
) -> None:
    """Refuse a step that may upload outdated rows, or rows without the filter that its last upload had."""
    for coalition, version in step.uploaded_inputs:
        table = version.body.asset
        if outdated := changes.find_outdated(step.find_uploaded_lists((coalition, version))):
            is_own = outdated.table == table and not (outdated.retained_by or outdated.renamed_from)
            hint = _advise_rewrite(coalition, version) if is_own else changes.advise(table, outdated)
            error = RequestRefusedError(STALE_LIST, changes.describe(table, outdated), 409, hint)
            refusals.refuse(step.list_outputs_sending(table), error)

    for table in step.list_upload_outputs():
        if is_export(core, table) and (lost := step.find_lost_list(table)):
            refusals.refuse([table], _build_unfiltered_upload_error(core, changes, table, lost))


def require_exports_sendable(
    core: CoalitionCore, home: NodeDirectory, request: StepRequest, realm: str
) -> None:
    """Check the exports that a step without governed outputs reads, because it may upload them and has no start."""
    for asset, partition in _iter_enforced_exports(core, request):
        versions = list_latest_versions(core, asset, partition, realm)
        if versions:
            require_sendable(versions[0][0], home, versions[0][1])
        elif error := _find_inspection_refusal(core, asset, partition, realm):
            raise error


def predict_inspection_refusal(
    core: CoalitionCore, request: StepRequest, realm: str
) -> RefusalRequest | None:
    """Return the refusal that a step in audit mode would get, because an export that it reads needs an inspection."""
    assets = {resolve_asset_id(core, output.asset) for output in request.outputs}
    # A dbt model sends its inputs only if it is an export itself.
    if request.orchestrator == DBT_ORCHESTRATOR and not any(is_export(core, asset) for asset in assets):
        return None
    for asset, partition in _iter_enforced_exports(core, request):
        if error := _find_inspection_refusal(core, asset, partition, realm):
            return RefusalRequest(
                request.run, request.step, sorted(assets), f"{error.message} {error.hint}", [error.code]
            )
    return None


def _iter_enforced_exports(core: CoalitionCore, request: StepRequest) -> Iterator[tuple[str, str]]:
    """Yield the ID and partition of each input that the step may upload, and that is an export outside audit mode."""
    # Asset checks and dbt tests must be able to clear an earlier failure, and dbt clones stay in the warehouse.
    if not request.outputs and (request.checks or request.orchestrator == DBT_ORCHESTRATOR):
        return
    for entry in request.inputs:
        asset = resolve_asset_id(core, entry.asset)
        if is_export(core, asset) and not core.read_audit_mode().covers(asset):
            yield asset, entry.partition


def _require_access(core: CoalitionCore, versions: Sequence[CoalitionVersion]) -> None:
    if not versions:
        return
    for unmet in iter_unmet_conditions(AccessRequest("delivery", core, versions)):
        coalition, version = next(
            (pair for pair in versions if pair[1].body.asset == unmet.asset), versions[0]
        )
        name = format_local_asset_name(core, version.body.asset)
        code = STALE_LIST if unmet.cause.code == "copy_outdated" else unmet.cause.code
        message = f"The export {name} can't be sent: {unmet.cause.describe()}."
        raise RequestRefusedError(
            code, message, unmet.status, unmet.hint or _advise_rewrite(coalition, version)
        )
    for _, version in versions:
        body = version.body
        if error := _find_inspection_refusal(core, body.asset, body.partition, version.header.realm):
            raise error


def _find_inspection_refusal(
    core: CoalitionCore, asset: str, partition: str, realm: str
) -> RequestRefusedError | None:
    """Refuse an export whose stored rows violated the policy at their inspection, or were adopted without one."""
    versions = list_latest_versions(core, asset, partition, realm)
    realm = versions[0][1].header.realm if versions else realm
    results = (find_inspection(each, asset, partition, realm) for each in core.coalitions.list_active_cores())
    statuses = {result["status"] for result in results if result is not None}
    if "violates" in statuses:
        # The findings aren't quoted, because a worker can list inputs that it may not read.
        reason = "it violated the policy at its latest inspection"
        advice = "Materialize it again. To see why, or if you have fixed the data or the policy, run"
    elif statuses <= {"unreadable"} and any(is_adopted(each, version.body) for each, version in versions):
        reason = "it was adopted, and no inspection has checked its rows"
        advice = "To check them, run"
    else:
        return None
    name = format_local_asset_name(core, asset)
    label = f"{name} (partition {quote_if_needed(partition)})" if partition else name
    hint = f"{advice} `comity inspect {quote_for_shell(name)}` in the project's directory."
    return RequestRefusedError(STALE_LIST, f"The export {label} can't be sent, because {reason}.", 409, hint)


def _build_former_export_error(core: CoalitionCore, table: str) -> RequestRefusedError:
    message = (
        f"{format_local_asset_name(core, table)} can't be sent, because the current policy doesn't export it."
    )
    return RequestRefusedError(
        STALE_LIST, message, 409, "If it should be sent, give its entry a closed data class again."
    )


def _build_lost_list_error(
    core: CoalitionCore, table: str, lost: AppliedList, *, is_gone: bool
) -> RequestRefusedError:
    name = format_local_asset_name(core, table)
    if lost.renamed_from:
        old = format_local_asset_name(core, lost.renamed_from)
        evidence = "is no longer in this project" if is_gone else "has mostly the same columns"
        message = (
            f"The new export {name} isn't filtered with the list {format_local_asset_name(core, lost.asset)}. It may"
            f" have lost that filter in a rename, because the filtered asset {old} {evidence}."
        )
        otherwise = (
            "materialize it in its own project, or delete the entry if it is gone for good"
            if is_gone
            else f"give {name} its own entry"
        )
        hint = (
            f"If {old} was renamed, change the pattern of its policy entry to the new name, and publish the policy."
            f" Otherwise, {otherwise}."
        )
        return RequestRefusedError(STALE_LIST, message, 409, hint)
    source = format_local_asset_name(core, lost.table)
    message = (
        f"{name} was filtered with the list {format_local_asset_name(core, lost.asset)} through {source}, but is no"
        " longer derived from that table."
    )
    hint = (
        f"If {source} was renamed, change the pattern of its policy entry to the new name. Otherwise, add its"
        f" `{lost.code}` setting to the entry of {name}. If {name} has other filtered sources and no longer needs"
        f" {source}, it is enough to materialize {source} again."
    )
    return RequestRefusedError(STALE_LIST, message, 409, hint)


def _build_misplaced_list_error(
    core: CoalitionCore, table: str, misplaced: AppliedList
) -> RequestRefusedError:
    unwritten = format_local_asset_name(core, misplaced.renamed_from)
    source = format_local_asset_name(core, misplaced.table)
    message = (
        f"{format_local_asset_name(core, table)} isn't filtered with the list"
        f" {format_local_asset_name(core, misplaced.asset)}. The policy applies that list to {unwritten}, which has"
        f" never been written, and the export is derived from {source}, which has no entry."
    )
    hint = (
        f"If {source} is that table, change the pattern of the entry for {unwritten} to its name, publish the policy,"
        f" and materialize it again. Otherwise, materialize {unwritten} first."
    )
    return RequestRefusedError(STALE_LIST, message, 409, hint)


def _build_unfiltered_upload_error(
    core: CoalitionCore, changes: ListChanges, table: str, lost: AppliedList
) -> RequestRefusedError:
    message = (
        f"{format_local_asset_name(core, table)} last uploaded rows that were filtered with the list"
        f" {format_local_asset_name(core, lost.asset)}, but its inputs no longer are."
    )
    hint = (
        f"Add {changes.format_setting(lost)} to the policy entry of the export that it reads, and materialize that"
        " export again. If the step now uploads unrelated data, give it a new name."
    )
    return RequestRefusedError(STALE_LIST, message, 409, hint)


def _build_bypass_error(
    core: CoalitionCore, changes: ListChanges, table: str, applied: AppliedList, source: str
) -> RequestRefusedError:
    name = format_local_asset_name(core, table)
    message = (
        f"{name} relies on the list filter of {format_local_asset_name(core, applied.table)}, but also has IDs from"
        f" {format_local_asset_name(core, source)}, which isn't filtered. A join or a union can therefore bring back"
        " the people whom the list excludes."
    )
    hint = f"Add {changes.format_setting(applied)} to the policy entry of {name}, whose result must have that column."
    return RequestRefusedError(STALE_LIST, message, 409, hint)


def _advise_rewrite(core: CoalitionCore, version: Version) -> str:
    if is_sent_by_export(core, version.body):
        return "Run the export again."
    return f"Materialize {format_version_label(core, version)} again."

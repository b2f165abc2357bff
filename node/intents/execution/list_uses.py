"""Stores which version of an opt-out list each export used, and the operator's confirmations of lost entries.

The version that an export used last is a *baseline* of the list. A baseline whose entries the list has lost is retained
even after the export has moved on, so a step that was already running can't clear the loss. Previews never change a
baseline. `node/access_checks/list_losses.py` does the comparison.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

import structlog
from msgspec.structs import replace

from comity.node.access_checks.list_losses import (
    build_baseline,
    describe_suspect_export,
    find_latest_list_version,
    find_list_loss,
    find_opt_out_lists,
    format_loss_warning,
    is_latest_written_with,
    is_part_of_loss,
    measure_loss,
    split_list_losses,
    update_list_history,
)
from comity.node.client.list_loss_schemas import ListConfirmationRequest, ListLoss
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.exports import has_exact_entry
from comity.node.derived_state.filter_lists import (
    find_current_list_obligations,
    find_filter_list_obligations,
    find_latest_list_records,
    get_filter_list_ids,
    list_lists_in_use,
)
from comity.node.derived_state.list_limits import find_list_limits
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import is_about_existing_data, resolve_output_asset_ids
from comity.node.intents.drafting.filter_lists import find_filter_list_version
from comity.node.intents.execution.missed_list_updates import note_changed_list_source
from comity.node.messages.escaping import quote_if_needed
from comity.node.node_dir.list_baselines import (
    ListBaseline,
    ListHistory,
    read_list_histories,
    write_list_histories,
)
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import read_index_column
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import WITHOUT_LISTED
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import escape_column_name
from comity.protocol.serialization.verified import VerifiedRecord

log = structlog.get_logger("comity.node")

RENAMED_LIST_COLUMNS_MAX: Final = 2
"""How many columns a list may gain or lose when it is renamed. An asset that differs by more is something else."""


def track_extracts(
    core: CoalitionCore,
    home: NodeDirectory,
    version: VerifiedRecord[MaterializationRecord],
    extracts: Collection[str],
) -> None:
    """Record that production extracts are about to use a version of an opt-out list. They are never committed.

    Raises:
        `RequestRefusedError`: `list_unusable` if the baselines can't be read or written.
    """
    if not extracts or version.header.realm != PRODUCTION:
        return
    try:
        _record_use(core, home, version.body, extracts)
    except ConfigError as exc:
        # Agents see the message but not the hint, which has the node's directory.
        message = "The node can't update the history of its opt-out lists."
        raise RequestRefusedError("list_unusable", message, 409, str(exc)) from exc


def check_suspect_inputs(core: CoalitionCore, home: NodeDirectory, request: StepRequest) -> list[CodedReason]:
    """Return the causes that refuse a step because it reads exports that were written with an incomplete list.

    A step that writes the export or its list is never refused, because that is how the export gets corrected. An input
    without a partition key counts as reading all partitions.
    """
    if not request.inputs or is_about_existing_data(request):
        return []
    inputs = dict[str, set[str]]()
    for entry in request.inputs:
        inputs.setdefault(resolve_asset_id(core, entry.asset), set()).add(entry.partition)
    try:
        histories = read_list_histories(home)
    except ConfigError:
        return [_build_unknown_export_cause(core, asset) for asset in inputs if _is_filtered(core, asset)]
    incomplete = [
        (asset, used) for asset, history in histories.items() for used in history.incomplete if used.exports
    ]
    if not incomplete:
        return []
    realm = predict_environment(core, request.credential, request.ticket)
    outputs = set(resolve_output_asset_ids(core, request).values())
    causes = list[CodedReason]()
    for asset, used in incomplete:
        for export in sorted(inputs.keys() & used.exports.keys()):
            read = (key for key in used.exports[export] if inputs[export] & {key, ""})
            suspect = [key for key in read if is_latest_written_with(core, used, export, key, realm)]
            if not suspect or outputs & {asset, export}:
                continue
            label = format_local_asset_name(core, export)
            if any(suspect):
                label += f" (partitions: {format_truncated_list([quote_if_needed(key) for key in suspect])})"
            message = " ".join(describe_suspect_export(core, label, asset, used))
            causes.append(CodedReason("list_loss_unconfirmed", {"asset": export}, message=message))
    return causes


def _is_filtered(core: CoalitionCore, asset: str) -> bool:
    bundles = (bundle for coalition in core.coalitions.list_active_cores() for bundle in coalition.policies)
    return any(_select_opt_out_lists(core, find_filter_list_obligations(bundle, asset)) for bundle in bundles)


def _build_unknown_export_cause(core: CoalitionCore, asset: str) -> CodedReason:
    # Agents see this message, so it doesn't specify the file.
    message = (
        f"The node can't check whether {format_local_asset_name(core, asset)} was written with a complete opt-out"
        " list, because it can't read the history of its lists. Have the node's operator run `comity node doctor`."
    )
    return CodedReason("list_unusable", {"asset": asset}, message=message)


def track_new_versions(core: CoalitionCore, home: NodeDirectory, version_ids: Sequence[bytes]) -> list[str]:
    """Record which opt-out lists an output used, and return a warning if the output is a list that has lost entries.

    Problems with the baselines are returned as warnings too, because the versions are already recorded. Neither
    warning has to be acted on to protect anyone, because steps that are filtered with the list are refused.

    Args:
        version_ids: The versions that one request committed, which have the same asset and permit.
    """
    core = core.coalitions.find_core_with_record(version_ids[0], core)
    version = core.record_set.get(version_ids[0], MaterializationRecord)
    if version is None or version.header.realm != PRODUCTION:
        return []
    body = version.body
    states = (record.header.governance for _, record in list_records_across_coalitions(core, version))
    applied = _select_opt_out_lists(core, (each for state in states if state for each in state.restrictions))
    try:
        for asset in sorted(applied):
            if used := find_filter_list_version(core, body.intent, asset):
                _record_use(core, home, used[1].body, [body.asset])
        _note_renamed_lists(core, home, body)
        for each in core.record_set.get_all(version_ids, MaterializationRecord):
            note_changed_list_source(core, home, each.body)
        if not body.subjects or body.partition or body.asset not in find_opt_out_lists(core):
            return []
        loss = find_list_loss(core, home, _load_history(core, home, body.asset), body)
    except ConfigError as exc:
        return [str(exc)]
    if loss is None:
        return []
    log.warning("list_lost_entries", asset=loss.asset, generation=loss.generation, lost=loss.lost)
    return [format_loss_warning(loss)]


def _note_renamed_lists(core: CoalitionCore, home: NodeDirectory, new: MaterializationRecord) -> None:
    """Remember the lists that a new asset may have replaced, because it has IDs and similar columns.

    A list that was renamed in the code, but not in the policy, is never written again. Any other list's next version
    clears the suspicion.
    """
    if new.subjects is None or new.partition or new.previous is not None:
        return
    lists = list_lists_in_use(core)
    if new.asset in lists:
        return
    # An asset that the policy names, and filters with a list, is known not to be that list.
    own_lists = set[str]()
    if has_exact_entry(core, new.asset):
        own_lists = get_filter_list_ids(core, find_current_list_obligations(core, new.asset))
    for asset in set(lists) - own_lists:
        for _, record in find_latest_list_records(core, asset, PRODUCTION)[:1]:
            old = record.body
            if not _resembles(home, old, new):
                continue
            histories = read_list_histories(home)
            histories[asset] = replace(
                histories.get(asset, ListHistory()), lookalikes={old.generation: new.asset}
            )
            # If the policy switches to the new name, the list must not have shrunk on the way.
            if baseline := build_baseline(home, old):
                histories[new.asset] = ListHistory((replace(baseline, generation=0),))
            write_list_histories(home, histories)


def _resembles(home: NodeDirectory, old: MaterializationRecord, new: MaterializationRecord) -> bool:
    """Check whether two assets with IDs have almost the same columns. A different ID column counts as a rename."""
    if old.subjects is None or new.subjects is None:
        return False
    ids = {escape_column_name(read_index_column(home, index)) for index in (old.subjects, new.subjects)}
    differences = set(old.content.columns) ^ set(new.content.columns)
    return len(differences) <= RENAMED_LIST_COLUMNS_MAX if len(ids) == 1 else differences == ids


def confirm_list_loss(core: CoalitionCore, home: NodeDirectory, request: ListConfirmationRequest) -> ListLoss:
    """Make an opt-out list's latest version the baseline of all of its exports, and return the confirmed loss.

    The exports that were written during that loss are no longer suspect. Confirming a loss that the list has since
    recovered from clears only its exports, and changes no baseline.

    Raises:
        `RequestRefusedError`: `not_found` if the list has no unconfirmed loss, or `list_loss_unconfirmed` if its loss
            is not the one that the operator reviewed.
        `ConfigError`: if the baselines can't be read or written.
    """
    asset = resolve_asset_id(core, request.asset)
    histories = read_list_histories(home)
    latest = (
        find_latest_list_version(core, asset)
        if asset in histories.keys() | find_opt_out_lists(core)
        else None
    )
    history = histories.get(asset, ListHistory())
    if latest is not None:
        history = update_list_history(core, home, history, asset)
    name = format_local_asset_name(core, asset)
    baseline = build_baseline(home, latest) if latest is not None else None
    current, earlier = split_list_losses(core, home, asset, history, latest if baseline else None)
    pending = [current, *earlier] if current else earlier
    if not pending:
        raise RequestRefusedError("not_found", f"{name} has no change that is waiting for confirmation.", 404)
    loss = next((each for each in pending if each.change == request.change), None)
    if loss is None:
        message = f"Nothing was confirmed, because {request.change} is not the current change to {name}."
        raise RequestRefusedError("list_loss_unconfirmed", message, 409, format_loss_warning(pending[0]))
    if loss is current and baseline is not None and latest is not None:
        exports = tuple(sorted({export for old in history.baselines for export in old.exports}))
        remaining = tuple(
            used for used in history.incomplete if not is_part_of_loss(home, used, loss, latest)
        )
        baselines = (replace(baseline, exports=exports),)
        histories[asset] = replace(
            history, baselines=baselines, confirmed=baseline.generation, incomplete=remaining
        )
    else:
        remaining = tuple(used for used in history.incomplete if used.change != loss.change)
        histories[asset] = replace(history, incomplete=remaining)
    write_list_histories(home, histories)
    log.info("list_loss_confirmed", asset=asset, generation=loss.generation, lost=loss.lost)
    return loss


def _record_use(
    core: CoalitionCore, home: NodeDirectory, version: MaterializationRecord, exports: Collection[str]
) -> None:
    """Make a version of a list the baseline of some exports, and delete the baselines that are no longer needed."""
    history = _load_history(core, home, version.asset)
    latest = find_latest_list_version(core, version.asset) or version
    used = build_baseline(home, version)
    # A step that was running during a confirmation must not bring back the baseline that the confirmation replaced.
    if used is None or (version.generation < history.confirmed and version.generation != latest.generation):
        return
    percent = find_list_limits(core, version.asset).max_loss_percent
    baselines: list[ListBaseline] = []
    for old in history.baselines:
        remaining = tuple(export for export in old.exports if export not in exports)
        if old.index == used.index:
            used = replace(old, exports=tuple(sorted({*remaining, *used.exports})))
            continue
        is_newer = old.generation > version.generation
        if remaining or is_newer or any(measure_loss(home, old, new, percent) for new in (version, latest)):
            baselines.append(replace(old, exports=remaining))
    baselines.append(replace(used, exports=tuple(sorted({*used.exports, *exports}))))
    baselines.sort(key=lambda baseline: baseline.generation)
    # An incomplete version can be used after the policy has raised `max_loss`.
    incomplete = tuple(
        old for old in history.incomplete if old.exports or old.generation != version.generation
    )
    updated = replace(history, baselines=tuple(baselines), incomplete=incomplete)
    if updated != history:
        write_list_histories(home, read_list_histories(home) | {version.asset: updated})


def _load_history(core: CoalitionCore, home: NodeDirectory, asset: str) -> ListHistory:
    """Return a list's history, after storing the versions that it didn't cover yet."""
    histories = read_list_histories(home)
    stored = histories.get(asset, ListHistory())
    history = update_list_history(core, home, stored, asset)
    if history != stored:
        write_list_histories(home, histories | {asset: history})
    return history


def _select_opt_out_lists(core: CoalitionCore, obligations: Iterable[Obligation]) -> set[str]:
    return {
        resolve_asset_id(core, str(obligation.parameters.get("list")))
        for obligation in obligations
        if obligation.code == WITHOUT_LISTED
    }

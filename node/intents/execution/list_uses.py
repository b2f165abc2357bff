"""Tracks which version of an opt-out list each export used, and warns or stops a step if the list has lost entries.

The version that an export used last is a *baseline* of the list. A baseline whose entries the list has lost is retained
even after the export has moved on, so a rerun can't clear the warning. Only an operator's confirmation removes it.
Until an export has used the list, its latest complete version is the baseline. Previews never change a baseline.
`node/access_checks/list_losses.py` does the comparison.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import partial
from typing import Final

import structlog
from msgspec.structs import replace

from comity.node.access_checks.list_losses import (
    describe_suspect_export,
    find_latest_list_version,
    find_list_loss,
    find_opt_out_lists,
    format_loss_warning,
    is_latest_written_with,
    is_part_of_loss,
    measure_loss,
    split_list_losses,
)
from comity.node.client.list_loss_schemas import ListConfirmationRequest, ListLoss
from comity.node.client.problems import RequestRefusedError, format_truncated_list
from comity.node.client.step_schemas import CodedReason, StepRequest
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import compute_crossing_key
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.versions import list_records_across_coalitions
from comity.node.intents.drafting.credentials_and_tickets import predict_environment
from comity.node.intents.drafting.drafts import is_about_existing_data, resolve_output_asset_ids
from comity.node.intents.drafting.filter_lists import find_filter_list_version
from comity.node.messages.escaping import quote_if_needed
from comity.node.node_dir.list_baselines import (
    IncompleteList,
    ListBaseline,
    ListHistory,
    read_list_histories,
    write_list_histories,
)
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import count_index_entries, read_index_header
from comity.node.store.rows import iter_pages
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.decision_inputs.value_obligations import WITHOUT_LISTED
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord

log = structlog.get_logger("comity.node")

READ_BATCH_SIZE: Final = 200
"""The number of records to read at once when the node looks for the last use of a list that has no baselines yet."""


def check_opt_out_list(
    core: CoalitionCore,
    home: NodeDirectory,
    version: VerifiedRecord[MaterializationRecord],
    extracts: Collection[str],
    *,
    stops_on_loss: bool,
) -> list[str]:
    """Return the warnings for a step that is about to filter rows with a version of an opt-out list.

    Args:
        extracts: The step's production extracts that the list filters. They count as having used the list now, because
            an extract is never committed.

    Raises:
        `RequestRefusedError`: `list_loss_unconfirmed` if the list has lost entries and `stops_on_loss` is set, or
            `list_unusable` if the baselines can't be read or written.
    """
    if version.header.realm != PRODUCTION:
        return []
    try:
        warning = _describe_loss(core, home, version.body)
        if extracts and not (warning and stops_on_loss):
            _record_use(core, home, version.body, extracts)
    except ConfigError as exc:
        raise RequestRefusedError("list_unusable", str(exc), 409) from exc
    if warning and stops_on_loss:
        # Agents see the message but not the hint, which has the counts and the node's directory.
        name = format_local_asset_name(core, version.body.asset)
        message = f"The opt-out list {name} has changed in a way that needs an operator's confirmation."
        raise RequestRefusedError("list_loss_unconfirmed", message, 409, warning)
    return [warning] if warning else []


def check_suspect_inputs(
    core: CoalitionCore, home: NodeDirectory, request: StepRequest, *, stops_on_loss: bool
) -> tuple[list[str], list[CodedReason]]:
    """Return the warnings for a step that reads suspect exports, and the causes that refuse the step.

    A step that writes the export or its list is never refused, because that is how the export gets corrected. An input
    without a partition key counts as reading all partitions.
    """
    if not request.inputs or is_about_existing_data(request):
        return [], []
    try:
        histories = read_list_histories(home)
    except ConfigError as exc:
        return [str(exc)], []
    incomplete = [(asset, used) for asset, history in histories.items() for used in history.incomplete]
    if not incomplete:
        return [], []
    realm = predict_environment(core, request.credential, request.ticket)
    outputs = set(resolve_output_asset_ids(core, request).values())
    inputs = dict[str, set[str]]()
    for entry in request.inputs:
        inputs.setdefault(resolve_asset_id(core, entry.asset), set()).add(entry.partition)
    warnings = list[str]()
    causes = list[CodedReason]()
    for asset, used in incomplete:
        for export in sorted(inputs.keys() & used.exports.keys()):
            read = (key for key in used.exports[export] if inputs[export] & {key, ""})
            suspect = [key for key in read if is_latest_written_with(core, used, export, key, realm)]
            if not suspect:
                continue
            label = format_local_asset_name(core, export)
            if any(suspect):
                label += f" (partitions: {format_truncated_list([quote_if_needed(key) for key in suspect])})"
            message = " ".join(describe_suspect_export(core, label, asset, used))
            if stops_on_loss and not outputs & {asset, export}:
                causes.append(CodedReason("list_loss_unconfirmed", {"asset": export}, message=message))
            else:
                warnings.append(message)
    return warnings, causes


def track_new_versions(core: CoalitionCore, home: NodeDirectory, version_ids: Sequence[bytes]) -> list[str]:
    """Record which opt-out lists an output used, and return a warning if the output is a list that has lost entries.

    Problems with the baselines are returned as warnings too, because the versions are already recorded.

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
                _record_suspect_versions(core, home, used[1].body, version_ids)
                _record_use(core, home, used[1].body, [body.asset])
        is_list = body.subjects and not body.partition and body.asset in find_opt_out_lists(core)
        warning = _describe_loss(core, home, body) if is_list else ""
        if (
            is_list
            and not warning
            and not any(old.exports for old in _load_history(core, home, body.asset).baselines)
        ):
            _record_use(core, home, body, ())
    except ConfigError as exc:
        warning = str(exc)
    return [warning] if warning else []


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
    latest = find_latest_list_version(core, asset)
    history = histories.get(asset, ListHistory())
    name = format_local_asset_name(core, asset)
    baseline = _build_baseline(home, latest) if latest is not None else None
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
        histories[asset] = ListHistory((replace(baseline, exports=exports),), baseline.generation, remaining)
    else:
        remaining = tuple(used for used in history.incomplete if used.change != loss.change)
        histories[asset] = replace(history, incomplete=remaining)
    write_list_histories(home, histories)
    log.info("list_loss_confirmed", asset=asset, generation=loss.generation, lost=loss.lost)
    return loss


def _record_suspect_versions(
    core: CoalitionCore, home: NodeDirectory, version: MaterializationRecord, version_ids: Sequence[bytes]
) -> None:
    """Mark an export's new versions as suspect if `version`, the list that filtered them, has an unconfirmed loss."""
    history = _load_history(core, home, version.asset)
    used = next((old for old in history.incomplete if old.generation == version.generation), None)
    if used is None:
        # Entries that were added to the list while the step was running were not lost.
        latest = find_latest_list_version(core, version.asset) or version
        earlier = tuple(
            old
            for old in history.baselines
            if old.generation < version.generation or version.generation == latest.generation
        )
        loss = find_list_loss(core, home, ListHistory(earlier), version)
        if loss is None or version.subjects is None:
            return
        used = IncompleteList(
            version.generation,
            version.subjects,
            loss.change,
            loss.earlier_generation,
            loss.earlier_entries,
            loss.lost,
            loss.is_compared,
        )
    for record in core.record_set.get_all(version_ids, MaterializationRecord):
        generations = used.exports.setdefault(record.body.asset, {}).setdefault(record.body.partition, [])
        if record.body.generation not in generations:
            generations.append(record.body.generation)
    others = (old for old in history.incomplete if old.generation != used.generation)
    updated = replace(history, incomplete=(*others, used))
    write_list_histories(home, read_list_histories(home) | {version.asset: updated})


def _describe_loss(core: CoalitionCore, home: NodeDirectory, version: MaterializationRecord) -> str:
    """Return the warning for a step that reads or writes a version of an opt-out list, or an empty string."""
    history = _load_history(core, home, version.asset)
    latest = find_latest_list_version(core, version.asset) or version
    if loss := find_list_loss(core, home, history, latest):
        log.warning("list_lost_entries", asset=loss.asset, generation=loss.generation, lost=loss.lost)
        return format_loss_warning(loss)
    # The step may have received its permit before the list was corrected.
    earlier = (old for old in history.baselines if old.generation < version.generation != latest.generation)
    if any(measure_loss(home, old, version) for old in earlier):
        return (
            f"This step uses generation {version.generation} of the opt-out list"
            f" {format_local_asset_name(core, version.asset)}, which lacked most of the list's entries and"
            " has been replaced. Start a new run."
        )
    return ""


def _record_use(
    core: CoalitionCore, home: NodeDirectory, version: MaterializationRecord, exports: Collection[str]
) -> None:
    """Make a version of a list the baseline of some exports, and delete the baselines that are no longer needed."""
    history = _load_history(core, home, version.asset)
    latest = find_latest_list_version(core, version.asset) or version
    used = _build_baseline(home, version)
    # A step that was running during a confirmation must not bring back the baseline that the confirmation replaced.
    if used is None or (version.generation < history.confirmed and version.generation != latest.generation):
        return
    baselines: list[ListBaseline] = []
    for old in history.baselines:
        remaining = tuple(export for export in old.exports if export not in exports)
        if old.index == used.index:
            used = replace(old, exports=tuple(sorted({*remaining, *used.exports})))
        elif remaining or measure_loss(home, old, version) or measure_loss(home, old, latest):
            baselines.append(replace(old, exports=remaining))
    baselines.append(replace(used, exports=tuple(sorted({*used.exports, *exports}))))
    updated = replace(history, baselines=tuple(sorted(baselines, key=lambda baseline: baseline.generation)))
    if updated != history:
        write_list_histories(home, read_list_histories(home) | {version.asset: updated})


def _build_baseline(home: NodeDirectory, version: MaterializationRecord) -> ListBaseline | None:
    if version.subjects is None or (header := read_index_header(home, version.subjects)) is None:
        return None
    entries = count_index_entries(home, version.subjects)
    return (
        None if entries is None else ListBaseline(version.generation, version.subjects, header.salt, entries)
    )


def _load_history(core: CoalitionCore, home: NodeDirectory, asset: str) -> ListHistory:
    """Return a list's history. If it has none, as after an upgrade, start with the last use that the records show."""
    histories = read_list_histories(home)
    if asset not in histories:
        histories[asset] = ListHistory(_find_last_recorded_use(core, home, asset))
        write_list_histories(home, histories)
    return histories[asset]


def _find_last_recorded_use(core: CoalitionCore, home: NodeDirectory, asset: str) -> tuple[ListBaseline, ...]:
    """Return the baseline for the newest version of a list that an export has used, or nothing if there is none."""
    versions: dict[int, MaterializationRecord] = {}
    for coalition in core.coalitions:
        pages = iter_pages(
            partial(coalition.store.list_versions, coalition.coalition, asset), READ_BATCH_SIZE
        )
        for row in (row for page in pages for row in page if row.member == core.identity.member):
            if (version := row.read_body(MaterializationRecord)) is not None and not version.partition:
                versions[version.generation] = version
    for _, version in sorted(versions.items(), reverse=True):
        exports = {export for coalition in core.coalitions for export in _list_exports(coalition, version)}
        if exports and (baseline := _build_baseline(home, version)):
            return (replace(baseline, exports=tuple(sorted(exports))),)
    return ()


def _list_exports(core: CoalitionCore, version: MaterializationRecord) -> list[str]:
    """List the assets that this organization most recently filtered with a version of an opt-out list in production."""
    slot = (core.identity.member, version.asset, "", version.generation)
    ids = (*core.record_set.get_committed_version_ids(slot), compute_crossing_key(core.coalition, slot))
    exports: list[str] = []
    for row in core.store.get_by_row_numbers(
        sorted(core.store.find_reader_row_numbers(ids))[-READ_BATCH_SIZE:]
    ):
        if (row.kind, row.member) != ("actuation", core.identity.member):
            continue
        body = row.read_body(MaterializationRecord)
        header = row.read_header()
        if body is None or header is None or header.governance is None or header.realm != PRODUCTION:
            continue
        if version.asset in _select_opt_out_lists(core, header.governance.restrictions):
            exports.append(body.asset)
    return exports


def _select_opt_out_lists(core: CoalitionCore, obligations: Iterable[Obligation]) -> set[str]:
    return {
        resolve_asset_id(core, str(obligation.parameters.get("list")))
        for obligation in obligations
        if obligation.code == WITHOUT_LISTED
    }

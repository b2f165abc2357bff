"""Decides whether a filter list can be trusted. Runners report what they saw, and only this module decides.

A step uses a list's latest record. It is refused if there is evidence that the record lacks someone's decision:

- The list may have been written after its record, for example in audit mode, or the record predates a restore.
- A test wrote the list, or its last update got no permit, failed, or was rolled back.
- The update of a table that the list is derived from has failed since the list was written.
- The step's own run is about to write the list, or the step found a stored copy that differs from the record.
- An earlier step found such a copy, and no step has since found the stored list to match.
- A step, an adoption, or an inspection found the list's declared location missing or unreadable.
- The list was last imported with `comity export --list`, but this run of the command didn't import it.
- The list seems to have been renamed in the code, but not in the policy.
- The list is older than its `max_age`.
- An opt-out list has lost entries, and nobody has confirmed the loss.

Spec: docs/spec/execution.md section 12.3.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from comity.node.access_checks.list_losses import (
    find_list_loss,
    find_opt_out_lists,
    find_overlooked_id_column,
    format_loss_warning,
)
from comity.node.client.delivery_schemas import LIST_IMPORT_ORCHESTRATOR
from comity.node.client.problems import RequestRefusedError
from comity.node.client.stored_data_schemas import ListReport, explain_pending_list
from comity.node.core.core import CoalitionCore
from comity.node.core.crossings import load_intent_state
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.filter_lists import (
    find_latest_list_records,
    get_filter_list_ids,
    list_lists_in_use,
)
from comity.node.derived_state.list_limits import find_list_limits
from comity.node.derived_state.list_settings import format_age
from comity.node.derived_state.record_gaps import find_record_gaps, predates_restore
from comity.node.derived_state.replaced_versions import ReplacedVersion
from comity.node.derived_state.unfinished_starts import has_failed_rewrite
from comity.node.derived_state.versions import Version, get_producing_run
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.list_baselines import ListHistory, read_list_histories, write_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import read_index_column, read_index_header
from comity.protocol.bodies.execution import Intent
from comity.protocol.bodies.outcome import Obligation
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.name_escaping import has_member_prefix, quote_asset_for_shell
from comity.protocol.serialization.toml_values import format_utc_timestamp, quote_toml_string

STALE_LIST: Final = "input_without_lineage"
"""The cause for a list that may be out of date, or for rows that were filtered with an outdated list."""


def require_trusted_lists(
    core: CoalitionCore,
    home: NodeDirectory,
    lists: Iterable[str],
    realm: str,
    reports: Iterable[ListReport] = (),
    defined: Mapping[str, bool] | None = None,
) -> None:
    """Refuse work that relies on the given lists, unless each one can be trusted.

    Args:
        defined: As in `StartRequest.defined_assets`.

    Raises:
        `RequestRefusedError`: `input_without_lineage`, `list_loss_unconfirmed`, or `list_unusable`.
    """
    states = {resolve_asset_id(core, report.asset): report.state for report in reports}
    for asset in sorted(lists):
        for coalition, version in find_latest_list_records(core, asset, realm)[:1]:
            state = states.get(asset)
            if state in ("differs", "matches"):
                _remember_comparison(home, version, is_different=state == "differs")
            # An import stores nothing, so its list needn't be at any location.
            is_irrelevant = state == "unreadable" and is_imported_list(coalition, version)
            if state and state != "matches" and not is_irrelevant:
                raise _build_report_error(coalition, version, state)
            if error := _find_record_error(coalition, version):
                raise error
            _require_no_known_difference(coalition, home, version)
            _require_no_failed_update(coalition, home, version)
            _require_not_renamed(coalition, home, version, is_defined=(defined or {}).get(asset))
            _require_right_id_column(coalition, home, version)
            _require_usable_ids(coalition, home, version)
            require_recent(coalition, home, version)
            require_no_loss(coalition, home, version)


def is_imported_list(core: CoalitionCore, version: Version) -> bool:
    """Check whether `comity export --list` recorded a version."""
    return get_producing_run(core, version.body).orchestrator == LIST_IMPORT_ORCHESTRATOR


def find_stored_lists(core: CoalitionCore, realm: str) -> set[str]:
    """Return the IDs of the lists in use, except for those that were last imported with `comity export --list`."""
    stored = set[str]()
    for asset in list_lists_in_use(core):
        records = find_latest_list_records(core, asset, realm)
        if not records or not is_imported_list(*records[0]):
            stored.add(asset)
    return stored


def require_governed_list(core: CoalitionCore, asset: str) -> None:
    """Refuse a list that no policy entry matches, because its steps leave no record of its entries."""
    policies = (coalition.record_set.get_governance() for coalition in core.coalitions.list_active_cores())
    name = format_local_asset_name(core, asset)
    if not has_member_prefix(name) and not any(each and each.is_governed(asset) for each in policies):
        message = f"No policy entry matches the list {name}, so Comity hasn't recorded who is on it."
        pattern = quote_toml_string(f"*/{name}")
        hint = (
            f'Add an entry with pattern = {pattern} and data_class = "internal", publish the'
            f" policy, and materialize {name} again."
        )
        raise RequestRefusedError("list_unusable", message, 409, hint)


def find_stale_record_error(
    core: CoalitionCore, lists: Iterable[str], realm: str
) -> RequestRefusedError | None:
    """Return the refusal for the first list whose latest record may not describe its latest write.

    This is the part of `require_trusted_lists` that needs only records, so it can be checked before a vote.
    """
    for asset in sorted(lists):
        for coalition, version in find_latest_list_records(core, asset, realm)[:1]:
            if error := _find_record_error(coalition, version):
                return error
    return None


def require_lists_imported(
    core: CoalitionCore, lists: Iterable[str], imported: Iterable[str], obligations: Iterable[Obligation]
) -> None:
    """Refuse a run of `comity export` that lacks `--list` for a list that nothing else keeps current.

    Args:
        lists: The IDs of the lists that rules can apply to the export.
        imported: The names of the lists that the run has imported, or found unchanged.
        obligations: The obligations that the permit would have. They are iterated only if an import may be missing.

    Raises:
        `RequestRefusedError`: `input_without_lineage`.
    """
    forgotten: dict[str, RequestRefusedError] = {}
    for asset in sorted(set(lists) - {resolve_asset_id(core, name) for name in imported}):
        name = format_local_asset_name(core, asset)
        advice = f"Add `--list {quote_asset_for_shell(name)}=SOURCE --id-column NAME` to the command"
        records = find_latest_list_records(core, asset, PRODUCTION)
        if not records and not has_member_prefix(name):
            message = f"The export is filtered with the list {name}, which has no recorded version."
            raise RequestRefusedError(STALE_LIST, message, 409, f"{advice}, or materialize the list first.")
        for coalition, version in records[:1]:
            if is_imported_list(coalition, version):
                message = (
                    f"The list {name} was last imported with --list, and this run doesn't import it, so it could send"
                    " people who have opted out since."
                )
                forgotten[asset] = RequestRefusedError(STALE_LIST, message, 409, f"{advice}.")
    if forgotten and (applied := forgotten.keys() & get_filter_list_ids(core, obligations)):
        raise forgotten[min(applied)]


def refresh_list(
    core: CoalitionCore, home: NodeDirectory, asset_id: str, digest: bytes, size: int
) -> Version | None:
    """Return a list's latest record if an import would only repeat it, and count that as a refresh."""
    latest = ReplacedVersion.find(core, asset_id, "", PRODUCTION)
    if latest is None or latest.objections or latest.list_unrecorded_coalitions():
        return None
    coalition, version = latest.records[0]
    if (version.body.content.digest, version.body.content.size) != (digest, size):
        return None
    if needs_new_record(coalition, home, version) or has_failed_rewrite(coalition, version):
        return None
    # A missing index, or one from an earlier release, is built again.
    header = read_index_header(home, version.body.subjects) if version.body.subjects else None
    if header is None or header.padded_widths is None:
        return None
    if find_list_limits(core, asset_id).max_age_s is not None:
        history = replace(
            _read_history(home, asset_id), refreshed_at={version.body.generation: core.clock.now()}
        )
        write_list_histories(home, read_list_histories(home) | {asset_id: history})
    return version


def needs_new_record(core: CoalitionCore, home: NodeDirectory, version: Version) -> bool:
    """Check whether a list has to be recorded again before it is trusted, even if its content hasn't changed."""
    history = _read_history(home, version.body.asset)
    if version.body.generation in (history.missed_after, history.differs_from, *history.lookalikes):
        return True
    return _find_record_error(core, version) is not None


def _read_history(home: NodeDirectory, asset: str) -> ListHistory:
    try:
        return read_list_histories(home).get(asset, ListHistory())
    except ConfigError as exc:
        # Agents see the message but not the hint, which has the node's directory.
        message = "The node can't read the history of its lists, so it can't check that they are complete."
        raise RequestRefusedError("list_unusable", message, 409, str(exc)) from exc


def _advise_refresh(core: CoalitionCore, version: Version) -> str:
    """Return the advice to record a list again, in the way in which it was last recorded."""
    name = format_local_asset_name(core, version.body.asset)
    run = get_producing_run(core, version.body)
    if run.orchestrator == LIST_IMPORT_ORCHESTRATOR:
        return f"Import it again, by running `comity export` with `--list {quote_for_shell(name)}=SOURCE`."
    if run.is_adoption:
        return f"Run `comity adopt {quote_for_shell(name)}`, or materialize the list if one of your steps writes it."
    return f"Materialize {name} again."


def _find_record_error(core: CoalitionCore, version: Version) -> RequestRefusedError | None:
    name = format_local_asset_name(core, version.body.asset)
    if predates_restore(core, version):
        message = (
            f"The node was restored from a backup, so its version of the list {name} may be out of date."
        )
        return RequestRefusedError(STALE_LIST, message, 409, _advise_refresh(core, version))
    # A rollback restores a version that lacks the newest entries.
    if ReplacedVersion.find_rolled_back(core, version.body.asset, "", version.header.realm) is not None:
        message = (
            f"The newest version of the list {name} was invalidated, and the earlier one may be out of date."
        )
        return RequestRefusedError(STALE_LIST, message, 409, _advise_refresh(core, version))
    # A test can write an asset before any rule uses it as a list.
    if load_intent_state(core, version.body.intent).is_test:
        message = f"The latest version of the list {name} was written by a test, or on an ephemeral Dagster instance."
        return RequestRefusedError(STALE_LIST, message, 409, _advise_refresh(core, version))
    for gap in find_record_gaps(core, version, only_blocking=True):
        message = f"The list {name} may have changed without being recorded: {gap.message}"
        return RequestRefusedError(STALE_LIST, message, 409, gap.advice)
    return None


def _build_report_error(core: CoalitionCore, version: Version, state: str) -> RequestRefusedError:
    name = format_local_asset_name(core, version.body.asset)
    if state == "pending":
        message, hint = explain_pending_list(name)
    elif state == "unreadable":
        message = (
            f"The list {name} is missing or unreadable at its declared location, so its record may be stale."
        )
        hint = "Restore the list's file or table, or let this step read it, and run the step again."
    else:
        message = f"The stored list {name} differs from its record, so the record may be out of date."
        hint = _advise_on_difference(core, version)
    return RequestRefusedError(STALE_LIST, message, 409, hint)


def _advise_on_difference(core: CoalitionCore, version: Version) -> str:
    run = get_producing_run(core, version.body)
    if run.orchestrator == LIST_IMPORT_ORCHESTRATOR:
        # An import stores nothing, so another step wrote that copy.
        return (
            "Rerun the step that stored it. If only `--list` maintains the list now, delete the stored copy."
        )
    hint = _advise_refresh(core, version)
    if not run.is_adoption:
        # Writing the list again would lose the entries that someone added by hand.
        name = quote_for_shell(format_local_asset_name(core, version.body.asset))
        hint += " If entries were added by hand, add them to its source first."
        hint += f" To use the stored list of a Dagster asset instead, run `comity adopt {name}`."
    return hint


def _remember_comparison(home: NodeDirectory, version: Version, *, is_different: bool) -> None:
    """Save what a step found in a production list's stored copies, for the steps that can't see those copies."""
    history = _read_history(home, version.body.asset)
    generation = version.body.generation if is_different else 0
    if version.header.realm == PRODUCTION and history.differs_from != generation:
        updated = replace(history, differs_from=generation)
        write_list_histories(home, read_list_histories(home) | {version.body.asset: updated})


def _require_no_known_difference(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    differs_from = _read_history(home, version.body.asset).differs_from
    if version.header.realm == PRODUCTION and version.body.generation == differs_from:
        name = format_local_asset_name(core, version.body.asset)
        message = f"Another step found that the stored list {name} differs from its record, which may be out of date."
        hint = (
            f"{_advise_refresh(core, version)} If the change has been undone, rerun the step that found it."
        )
        raise RequestRefusedError(STALE_LIST, message, 409, hint)


def _require_no_failed_update(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    missed_after = _read_history(home, version.body.asset).missed_after
    was_missed = version.header.realm == PRODUCTION and version.body.generation == missed_after
    if was_missed or has_failed_rewrite(core, version):
        name = format_local_asset_name(core, version.body.asset)
        message = (
            f"The last attempt to update the list {name} failed, or one of its sources has since failed or changed, so"
            " its record may be out of date."
        )
        raise RequestRefusedError(STALE_LIST, message, 409, _advise_refresh(core, version))


def _require_not_renamed(
    core: CoalitionCore, home: NodeDirectory, version: Version, *, is_defined: bool | None
) -> None:
    """Refuse a list that has left its project or, if the runner can't tell, that a similar asset has followed."""
    name = format_local_asset_name(core, version.body.asset)
    # Projects that run outside a deployment have no name, so they can't be told apart.
    writer = core.record_set.get(version.body.intent, Intent)
    if is_defined is False and writer is not None and writer.body.code.location:
        message = (
            f"This project last wrote the list {name}, but no longer defines it, so it may be out of date."
        )
        hint = "If you renamed it, use its new name in the policy. If you moved it, materialize it in its new project."
        raise RequestRefusedError(STALE_LIST, message, 409, hint)
    lookalike = _read_history(home, version.body.asset).lookalikes.get(version.body.generation)
    if lookalike and not is_defined:
        other = format_local_asset_name(core, lookalike)
        message = f"The list {name} hasn't been written since the similar asset {other} first was."
        advice = _advise_refresh(core, version)
        hint = f"{advice} If {other} is the same list under a new name, use that name in the policy instead."
        raise RequestRefusedError(STALE_LIST, message, 409, hint)


def _require_right_id_column(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    body = version.body
    if body.subjects and (column := find_overlooked_id_column(core, home, body)):
        used = read_index_column(home, body.subjects)
        message = (
            f"The list {format_local_asset_name(core, body.asset)} takes its IDs from its column {used}, although it"
            f" also has the column {column}, which the policy filters. It would probably match the wrong people."
        )
        hint = (
            f"Record the list again with `--id-column {quote_for_shell(column)}`, or with {column} as its subject. If"
            f" {used} is the right column, remove {column} from the list."
        )
        raise RequestRefusedError(STALE_LIST, message, 409, hint)


def _require_usable_ids(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    """Refuse an opt-out list in which an ID is missing, garbled, or followed by a note, and so matches nobody."""
    header = read_index_header(home, version.body.subjects) if version.body.subjects else None
    if header is None or not (header.notes or header.blanks):
        return
    if version.body.asset not in find_opt_out_lists(core):
        return
    name = format_local_asset_name(core, version.body.asset)
    if header.notes:
        message = (
            f"Some IDs in the list {name} come with a note, a separator,"
            " or another ID, as in `1021;by phone`, or have garbled characters, so they would match nobody."
        )
        hint = (
            f"Leave only one ID in each row of the column {header.column}, and save all rows in one encoding."
        )
    else:
        message = f"Some rows of the list {name} have no ID, so those people would not be removed."
        hint = f"Fill in the column {header.column}, or remove the rows that are about nobody."
    raise RequestRefusedError(STALE_LIST, message, 409, f"{hint} {_advise_refresh(core, version)}")


def require_recent(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    """Refuse a version of a list that was last refreshed longer ago than its `max_age`."""
    history = _read_history(home, version.body.asset)
    max_age_s = find_list_limits(core, version.body.asset).max_age_s
    refreshed_at = history.refreshed_at.get(version.body.generation, version.header.at)
    if max_age_s is not None and core.clock.now() - refreshed_at > max_age_s:
        message = (
            f"The list {format_local_asset_name(core, version.body.asset)} was last refreshed at"
            f" {format_utc_timestamp(refreshed_at)}, which is longer ago than its `max_age` of {format_age(max_age_s)}."
        )
        raise RequestRefusedError(STALE_LIST, message, 409, _advise_refresh(core, version))


def require_no_loss(core: CoalitionCore, home: NodeDirectory, version: Version) -> None:
    """Refuse a version of an opt-out list if it, or the version that has replaced it, has an unconfirmed loss."""
    asset = version.body.asset
    if version.header.realm != PRODUCTION or asset not in find_opt_out_lists(core):
        return
    if loss := find_list_loss(core, home, _read_history(home, asset), version.body):
        # Agents see the message but not the hint, which has the counts and the node's directory.
        problem = (
            "has changed in a way that needs an operator's confirmation"
            if loss.command
            else "was incomplete when this step requested its permit"
        )
        message = f"The opt-out list {format_local_asset_name(core, asset)} {problem}."
        raise RequestRefusedError("list_loss_unconfirmed", message, 409, format_loss_warning(loss))

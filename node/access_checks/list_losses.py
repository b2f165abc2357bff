"""Detects opt-out lists that have become empty, or have lost more entries than the policy allows.

A truncated source file yields a valid but incomplete list, which would put people who opted out back into the exports.
The node therefore compares a list with its *baselines*: the version that each export used last, and the latest and the
largest complete version that no export has used yet. `node/intents/execution/list_uses.py` stores them. The loss of the
latest version is always computed, so it also appears and disappears when a version of the list is rolled back.

An export that Comity 0.8.0 or earlier wrote during a loss is *suspect*, because it still contains the people after the
list is corrected. That ends when the export is written again, or the loss is confirmed.

Only production versions are compared. The node compares hashes, and never sees a person's ID.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from operator import attrgetter
from typing import Final

import msgspec

from comity.node.client.list_loss_schemas import ListLoss
from comity.node.client.problems import format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.applied_lists import normalize_names
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.filter_lists import find_latest_list_records, list_filter_id_columns
from comity.node.derived_state.list_limits import find_list_limits
from comity.node.derived_state.list_settings import parse_list_names
from comity.node.derived_state.versions import Version, find_original_version, list_latest_versions
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.list_baselines import IncompleteList, ListBaseline, ListHistory, read_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import (
    compare_indexes,
    count_index_entries,
    read_index_column,
    read_index_header,
)
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.value_obligations import WITHOUT_LISTED
from comity.protocol.serialization.identifiers import PRODUCTION, sha256
from comity.protocol.serialization.name_escaping import unescape_column_name

UNCHECKED_VERSIONS_MAX: Final = 10
"""How many distinct, non-empty versions are compared at once when a list's history is behind its records."""
UNCHECKED_RECORDS_MAX: Final = 10_000
"""How many records are read to find those versions. An hourly list has fewer in a year."""
INCOMPLETE_VERSIONS_MAX: Final = 200
"""How many incomplete versions of a list are remembered, for the steps whose permits still cite them."""
CHANGE_ID_CHARS: Final = 8
"""The length of a change's ID. It only has to distinguish the changes of one list."""


def list_unconfirmed_losses(core: CoalitionCore, home: NodeDirectory) -> list[ListLoss]:
    """List the unconfirmed losses of the opt-out lists in use, followed by earlier losses that have suspect exports.

    Raises:
        `ConfigError`: if the baselines cannot be read.
    """
    histories = read_list_histories(home)
    in_use = find_opt_out_lists(core)
    losses: list[ListLoss] = []
    for asset in sorted(in_use.union(histories)):
        history = histories.get(asset, ListHistory())
        latest = find_latest_list_version(core, asset) if asset in in_use else None
        current, earlier = split_list_losses(core, home, asset, history, latest)
        losses += [current, *earlier] if current else earlier
    return losses


def split_list_losses(
    core: CoalitionCore,
    home: NodeDirectory,
    asset: str,
    history: ListHistory,
    latest: MaterializationRecord | None,
) -> tuple[ListLoss | None, list[ListLoss]]:
    """Return the loss of a list's latest version, and the earlier losses that need a separate confirmation."""
    current = find_list_loss(core, home, history, latest) if latest is not None else None
    if current is None or latest is None:
        return None, _list_losses_in_exports(core, home, asset, history.incomplete)
    covered = [used for used in history.incomplete if is_part_of_loss(home, used, current, latest)]
    losses = _list_losses_in_exports(core, home, asset, covered)
    if exports := sorted({export for loss in losses for export in loss.exports}):
        message = f"{current.message} {_describe_suspect_exports(core, exports)}"
        current = replace(current, message=message, exports=exports)
    others = [used for used in history.incomplete if used not in covered]
    return current, _list_losses_in_exports(core, home, asset, others)


def is_part_of_loss(
    home: NodeDirectory, used: IncompleteList, loss: ListLoss, latest: MaterializationRecord
) -> bool:
    """Check whether an incomplete version has the same loss as the latest version, or has all of its entries."""
    if used.change == loss.change or used.index == latest.subjects:
        return True
    if latest.subjects is None:
        return False
    comparison = compare_indexes(home, latest.subjects, used.index)
    return count_index_entries(home, latest.subjects) == (comparison[0] if comparison is not None else 0)


def _list_losses_in_exports(
    core: CoalitionCore, home: NodeDirectory, asset: str, incomplete: Iterable[IncompleteList]
) -> list[ListLoss]:
    """List the losses of a list's incomplete versions that still have suspect exports."""
    losses: dict[str, ListLoss] = {}
    for used in incomplete:
        exports = {
            export
            for export, partitions in used.exports.items()
            if any(is_latest_written_with(core, used, export, key, PRODUCTION) for key in partitions)
        }
        if not exports:
            continue
        names = sorted(exports.union(losses[used.change].exports if used.change in losses else ()))
        message = (
            f"{_describe_incomplete_version(core, asset, used)} {_describe_suspect_exports(core, names)}"
        )
        command = _format_confirm_command(core, home, asset, used.change)
        losses[used.change] = _build_earlier_loss(asset, used, message, command, names)
    return list(losses.values())


def _describe_incomplete_version(core: CoalitionCore, asset: str, used: IncompleteList) -> str:
    return (
        f"Generation {used.generation} of the opt-out list {format_local_asset_name(core, asset)}"
        f" {'lacked' if used.is_compared else 'may have lacked'} {used.lost:,} of the"
        f" {used.earlier_entries:,} entries in generation {used.earlier_generation}."
    )


def _build_earlier_loss(
    asset: str, used: IncompleteList, message: str, command: str, exports: list[str]
) -> ListLoss:
    return ListLoss(
        asset,
        used.change,
        used.generation,
        used.earlier_generation,
        used.earlier_entries,
        used.lost,
        used.is_compared,
        message,
        command,
        exports,
    )


def _describe_suspect_exports(core: CoalitionCore, exports: list[str]) -> str:
    names = format_truncated_list([format_local_asset_name(core, export) for export in exports])
    return (
        f"These exports were written without those entries, so they may contain people who opted out: {names}."
        " Materialize them again with the complete list."
    )


def is_latest_written_with(
    core: CoalitionCore, used: IncompleteList, asset: str, partition: str, realm: str
) -> bool:
    """Check whether the version of a partition that a step would read now was written with an incomplete list."""
    versions = list_latest_versions(core, asset, partition, realm)
    return any(_is_written_with(coalition, used, version) for coalition, version in versions[:1])


def _is_written_with(core: CoalitionCore, used: IncompleteList, version: Version) -> bool:
    generations = used.exports.get(version.body.asset, {}).get(version.body.partition)
    if not generations:
        return False
    # An adoption creates a generation without filtering the data again.
    written = find_original_version(core, version)
    return written.header.realm == PRODUCTION and written.body.generation in generations


def iter_incomplete_lists(
    core: CoalitionCore, histories: Mapping[str, ListHistory], version: Version
) -> Iterator[tuple[str, IncompleteList]]:
    """Yield the ID and the incomplete version of each opt-out list that makes a version of an export suspect."""
    for asset, history in histories.items():
        yield from ((asset, used) for used in history.incomplete if _is_written_with(core, used, version))


def describe_suspect_export(
    core: CoalitionCore, label: str, asset: str, used: IncompleteList
) -> tuple[str, str]:
    """Return the message and the advice for the export `label`, which was written with an incomplete list."""
    name = format_local_asset_name(core, asset)
    message = (
        f"The export {label} may contain people who opted out. It was written with generation {used.generation} of"
        f" the opt-out list {name}, which {'had' if used.is_compared else 'may have'} lost entries."
    )
    advice = (
        f"Materialize {label} again with the complete list. If the change was intended, have the node's operator"
        f" run `comity policy confirm-list {quote_for_shell(name)} {used.change}`."
    )
    return message, advice


def find_opt_out_lists(core: CoalitionCore) -> set[str]:
    """Return the IDs of the lists that a current policy, or an owner's rules, use with `without_listed`."""
    cores = core.coalitions.list_active_cores()
    texts = {bundle.policy.rules for coalition in cores for bundle in coalition.policies}
    for coalition in cores:
        texts.update(policy.body.rules for policy in coalition.record_set.list_by_type(OwnerPolicy))
    return {resolve_asset_id(core, name) for text in texts for name in parse_list_names(text, WITHOUT_LISTED)}


def find_latest_list_version(core: CoalitionCore, asset: str) -> MaterializationRecord | None:
    """Return the version of a list that a production step would read now."""
    return next((record.body for _, record in find_latest_list_records(core, asset, PRODUCTION)), None)


def find_list_loss(
    core: CoalitionCore, home: NodeDirectory, history: ListHistory, version: MaterializationRecord
) -> ListLoss | None:
    """Describe the loss that stops a step from using a production version of an opt-out list, if there is one.

    That is an unconfirmed loss in the list's latest version or, if `version` has been replaced, in `version` itself.
    Entries that were added after `version` don't count as lost.
    """
    latest = find_latest_list_version(core, version.asset) or version
    history = update_list_history(core, home, history, version.asset)
    loss = _compare_with_baselines(core, home, history, latest)
    if loss is not None or version.generation == latest.generation:
        return loss
    used = next((old for old in history.incomplete if old.generation == version.generation), None)
    if used is None:
        return None
    message = (
        f"{_describe_incomplete_version(core, version.asset, used)} It has been replaced, so start a new run."
    )
    return _build_earlier_loss(version.asset, used, message, "", [])


def update_list_history(
    core: CoalitionCore, home: NodeDirectory, history: ListHistory, asset: str
) -> ListHistory:
    """Return a list's history, extended with the versions that it doesn't cover yet. Nothing is stored.

    The versions come from the records, so it makes no difference whether they were written before the filter was
    published, or whether the node failed to store the history at the time.
    """
    checked = max(history.checked, history.confirmed, *(old.generation for old in history.baselines))
    for version in _list_versions_after(core, home, asset, checked):
        history = msgspec.structs.replace(history, checked=version.generation)
        new = build_baseline(home, version)
        if new is None or find_overlooked_id_column(core, home, version):
            continue
        # A version with a loss is never a baseline. Otherwise, correcting a retyped list would be a loss too.
        if loss := _compare_with_baselines(core, home, history, version):
            history = _add_incomplete_version(history, new.index, loss)
            continue
        if any(old.index == new.index for old in history.baselines):
            continue
        used = [old for old in history.baselines if old.exports]
        larger = [old for old in history.baselines if not old.exports and old.entries > new.entries]
        larger.sort(key=attrgetter("entries"))
        baselines = sorted([*used, *larger[-1:], new], key=attrgetter("generation"))
        history = msgspec.structs.replace(history, baselines=tuple(baselines))
    return history


def _list_versions_after(
    core: CoalitionCore, home: NodeDirectory, asset: str, generation: int
) -> list[MaterializationRecord]:
    """List the most recent production versions of a list that are newer than a generation, oldest first."""
    versions: dict[int, MaterializationRecord] = {}
    for coalition, latest in find_latest_list_records(core, asset, PRODUCTION):
        record: Version | None = latest
        indexes: set[bytes] = set()
        for _ in range(UNCHECKED_RECORDS_MAX):
            if (
                record is None
                or record.body.generation <= generation
                or len(indexes) == UNCHECKED_VERSIONS_MAX
            ):
                break
            body = record.body
            versions[body.generation] = body
            if body.subjects is not None and count_index_entries(home, body.subjects):
                indexes.add(body.subjects)
            record = coalition.record_set.get(body.previous, MaterializationRecord) if body.previous else None
    return [version for _, version in sorted(versions.items())]


def _add_incomplete_version(history: ListHistory, index: bytes, loss: ListLoss) -> ListHistory:
    if any(old.generation == loss.generation for old in history.incomplete):
        return history
    new = IncompleteList(
        loss.generation,
        index,
        loss.change,
        loss.earlier_generation,
        loss.earlier_entries,
        loss.lost,
        loss.is_compared,
    )
    with_exports = [old for old in history.incomplete if old.exports]
    others = [*(old for old in history.incomplete if not old.exports), new]
    return msgspec.structs.replace(history, incomplete=(*with_exports, *others[-INCOMPLETE_VERSIONS_MAX:]))


def find_overlooked_id_column(
    core: CoalitionCore, home: NodeDirectory, version: MaterializationRecord
) -> str:
    """Return a list's column that has the name of a filtered one, if the list takes its IDs from another column."""
    filtered = normalize_names(list_filter_id_columns(core, version.asset))
    used = read_index_column(home, version.subjects) if version.subjects else ""
    if not used or used.casefold() in filtered:
        return ""
    # A list's own `id` usually numbers its rows.
    columns = map(unescape_column_name, version.content.columns)
    return next((name for name in columns if name.casefold() in filtered - {"id"}), "")


def build_baseline(home: NodeDirectory, version: MaterializationRecord) -> ListBaseline | None:
    """Describe a version of a list as a baseline, or return `None` if its index can't be read."""
    if version.subjects is None or (header := read_index_header(home, version.subjects)) is None:
        return None
    entries = count_index_entries(home, version.subjects)
    return (
        None if entries is None else ListBaseline(version.generation, version.subjects, header.salt, entries)
    )


def _compare_with_baselines(
    core: CoalitionCore, home: NodeDirectory, history: ListHistory, version: MaterializationRecord
) -> ListLoss | None:
    """Describe what a version of a list has lost, or return `None` if no baseline has lost enough to report."""
    percent = find_list_limits(core, version.asset).max_loss_percent
    losses = [
        (*loss, baseline)
        for baseline in history.baselines
        if (loss := measure_loss(home, baseline, version, percent))
    ]
    if not losses:
        return None
    lost, fingerprint, earlier = max(losses, key=lambda loss: loss[0])
    # Rerunning the list, or adding entries to it, doesn't change the ID.
    described = [(baseline.generation, baseline.index, digest) for _, digest, baseline in losses]
    change = sha256(repr(described).encode()).hex()[:CHANGE_ID_CHARS]
    name = format_local_asset_name(core, version.asset)
    when = (
        f"in generation {earlier.generation}"
        if earlier.generation
        else "under what seems to be its earlier name"
    )
    message = (
        f"The opt-out list {name} has lost {lost:,} of the {earlier.entries:,} entries that it had {when}."
        if fingerprint
        else f"The opt-out list {name} may have lost entries. It can't be compared with generation"
        f" {earlier.generation}, which had {earlier.entries:,} entries, because that generation's index is"
        " missing or was built with a different key."
    )
    return ListLoss(
        version.asset,
        change,
        version.generation,
        earlier.generation,
        earlier.entries,
        lost,
        bool(fingerprint),
        f"{message} Steps that are filtered with it are refused. If the list is incomplete, or its IDs have a different"
        " format now, correct it, and then materialize, adopt, or import it again.",
        _format_confirm_command(core, home, version.asset, change),
    )


def _format_confirm_command(core: CoalitionCore, home: NodeDirectory, asset: str, change: str) -> str:
    return (
        f"comity policy confirm-list {quote_for_shell(format_local_asset_name(core, asset))} {change}"
        f" --home {quote_for_shell(home.path.absolute())}"
    )


def measure_loss(
    home: NodeDirectory, baseline: ListBaseline, version: MaterializationRecord, max_loss_percent: int
) -> tuple[int, bytes] | None:
    """Return how many of a baseline's entries a version lacks, and a digest that identifies them.

    The result is `None` if the loss needs no confirmation, or if the version has no index, in which case no step can
    use it. If the version can't be compared with one that an export used, all entries count as lost, and the digest is
    empty.
    """
    if version.subjects is None or version.subjects == baseline.index or not baseline.entries:
        return None
    entries = count_index_entries(home, version.subjects)
    if entries is None or read_index_header(home, version.subjects) is None:
        return None
    comparison = compare_indexes(home, baseline.index, version.subjects)
    if not entries:
        return baseline.entries, comparison[1] if comparison is not None else baseline.index
    if comparison is None and baseline.exports:
        return baseline.entries, b""
    # Versions from before the filter was published each have their own key, so only their sizes can be compared.
    kept, digest = comparison or (entries, f"{entries} entries".encode())
    lost = baseline.entries - kept
    # One person who opts back in is a large share of a short list, but no sign that it is incomplete.
    has_same_column = read_index_column(home, baseline.index) == read_index_column(home, version.subjects)
    if lost == 1 and max_loss_percent and has_same_column:
        return None
    return (lost, digest) if lost * 100 > baseline.entries * max_loss_percent else None


def format_loss_warning(loss: ListLoss) -> str:
    """Describe a loss and its remedy. The text has counts and the node's directory, so agents must not see it."""
    if not loss.command:
        return loss.message
    return f"{loss.message} If the change is intended, have the node's operator run: {loss.command}"

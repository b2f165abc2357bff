"""Detects opt-out lists that have lost most of their entries since an export used them.

A truncated source file yields a valid but nearly empty list, which would put everyone who opted out back into the
exports. The node therefore compares a list with its baselines, which `node/intents/execution/list_uses.py` maintains.
A loss is computed, and never stored, so it also appears and disappears when a version of the list is rolled back.

An export that was written during a loss is *suspect*. That fact is stored, because the export still contains the people
after the list is corrected. It ends when the export is written again with a complete list, or the loss is confirmed.

Only production versions are compared. The node compares hashes, and never sees a person's ID.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Final

from comity.attestation.policy.rules import compile_rules
from comity.node.client.list_loss_schemas import ListLoss
from comity.node.client.problems import format_truncated_list
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.filter_lists import find_latest_list_records
from comity.node.derived_state.versions import Version, find_original_version, list_latest_versions
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.list_baselines import IncompleteList, ListBaseline, ListHistory, read_list_histories
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.subject_indexes import compare_indexes, count_index_entries, read_index_header
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.bodies.governance import OwnerPolicy
from comity.protocol.decision_inputs.value_obligations import WITHOUT_LISTED
from comity.protocol.errors import DecodeError
from comity.protocol.serialization.identifiers import PRODUCTION, sha256

LOST_ENTRIES_MIN: Final = 10
"""The smallest loss that is reported, because a short list often loses half of its entries for ordinary reasons."""
CHANGE_ID_CHARS: Final = 8
"""The length of a change's ID. It only has to distinguish the changes of one list."""


def list_unconfirmed_losses(core: CoalitionCore, home: NodeDirectory) -> list[ListLoss]:
    """List the unconfirmed losses of the opt-out lists in use, followed by earlier losses that have suspect exports.

    Raises:
        `ConfigError`: if the baselines cannot be read.
    """
    histories = read_list_histories(home)
    in_use = histories.keys() & find_opt_out_lists(core) if histories else ()
    losses: list[ListLoss] = []
    for asset, history in sorted(histories.items()):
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
            f"Generation {used.generation} of the opt-out list {format_local_asset_name(core, asset)}"
            f" {'lacked' if used.is_compared else 'may have lacked'} {used.lost:,} of the"
            f" {used.earlier_entries:,} entries in generation {used.earlier_generation}."
        )
        losses[used.change] = ListLoss(
            asset,
            used.change,
            used.generation,
            used.earlier_generation,
            used.earlier_entries,
            used.lost,
            used.is_compared,
            f"{message} {_describe_suspect_exports(core, names)}",
            _format_confirm_command(core, home, asset, used.change),
            names,
        )
    return list(losses.values())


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
        f" the opt-out list {name}, which {'had' if used.is_compared else 'may have'} lost most of its entries."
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
    list_ids: set[str] = set()
    for text in texts:
        if WITHOUT_LISTED in text:
            list_ids.update(resolve_asset_id(core, name) for name in _parse_opt_out_lists(text))
    return list_ids


@lru_cache(maxsize=64)
def _parse_opt_out_lists(text: str) -> frozenset[str]:
    try:
        rules = compile_rules(text).rules
    except DecodeError:
        return frozenset()
    obligations = (obligation for rule in rules for obligation in rule.effects.obliges)
    return frozenset(
        str(obligation.parameters.get("list"))
        for obligation in obligations
        if obligation.code == WITHOUT_LISTED
    )


def find_latest_list_version(core: CoalitionCore, asset: str) -> MaterializationRecord | None:
    """Return the version of a list that a production step would read now."""
    return next((record.body for _, record in find_latest_list_records(core, asset, PRODUCTION)), None)


def find_list_loss(
    core: CoalitionCore, home: NodeDirectory, history: ListHistory, version: MaterializationRecord
) -> ListLoss | None:
    """Describe what a version of a list has lost, or return `None` if no baseline has lost enough to report."""
    losses = [
        (*loss, baseline) for baseline in history.baselines if (loss := measure_loss(home, baseline, version))
    ]
    if not losses:
        return None
    lost, fingerprint, earlier = max(losses, key=lambda loss: loss[0])
    # Rerunning the list, or adding entries to it, doesn't change the ID.
    described = [(baseline.generation, baseline.index, digest) for _, digest, baseline in losses]
    change = sha256(repr(described).encode()).hex()[:CHANGE_ID_CHARS]
    name = format_local_asset_name(core, version.asset)
    message = (
        f"The opt-out list {name} has lost {lost:,} of the {earlier.entries:,} entries that it had in"
        f" generation {earlier.generation}, so it doesn't filter those people out anymore."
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
        f"{message} If the list is incomplete, correct it, and materialize or adopt it again.",
        _format_confirm_command(core, home, version.asset, change),
    )


def _format_confirm_command(core: CoalitionCore, home: NodeDirectory, asset: str, change: str) -> str:
    return (
        f"comity policy confirm-list {quote_for_shell(format_local_asset_name(core, asset))} {change}"
        f" --home {quote_for_shell(home.path.absolute())}"
    )


def measure_loss(
    home: NodeDirectory, baseline: ListBaseline, version: MaterializationRecord
) -> tuple[int, bytes] | None:
    """Return how many of a baseline's entries a version lacks, and a digest that identifies them.

    The result is `None` if the loss is too small to report, or if the version has no index, in which case no step can
    use it. If the two can't be compared, all entries count as lost, and the digest is empty.
    """
    if version.subjects == baseline.index or baseline.entries < LOST_ENTRIES_MIN:
        return None
    if version.subjects is None or read_index_header(home, version.subjects) is None:
        return None
    comparison = compare_indexes(home, baseline.index, version.subjects)
    if comparison is None:
        is_empty = count_index_entries(home, version.subjects) == 0
        return baseline.entries, baseline.index if is_empty else b""
    kept, digest = comparison
    lost = baseline.entries - kept
    return (lost, digest) if lost >= LOST_ENTRIES_MIN and lost > kept else None


def format_loss_warning(loss: ListLoss) -> str:
    return f"{loss.message} If the change is intended, have the node's operator run: {loss.command}"

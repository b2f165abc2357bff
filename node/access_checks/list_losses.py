"""Detects opt-out lists that have lost most of their entries since an export used them.

A truncated source file yields a valid but nearly empty list, which would put everyone who opted out back into the
exports. The node therefore compares a list with its baselines, which `node/intents/execution/list_uses.py` maintains.
A loss is computed, and never stored, so it also appears and disappears when a version of the list is rolled back.

Only production versions are compared. The node compares hashes, and never sees a person's ID.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from comity.attestation.policy.rules import compile_rules
from comity.node.client.list_loss_schemas import ListLoss
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import format_local_asset_name, resolve_asset_id
from comity.node.derived_state.filter_lists import find_latest_list_records
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.list_baselines import ListBaseline, ListHistory, read_list_histories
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
    """List the unconfirmed loss of each opt-out list that the current rules use.

    Raises:
        `ConfigError`: if the baselines cannot be read.
    """
    histories = read_list_histories(home)
    in_use = histories.keys() & find_opt_out_lists(core) if histories else ()
    versions = (find_latest_list_version(core, asset) for asset in sorted(in_use))
    losses = (
        find_list_loss(core, home, histories[version.asset], version) for version in versions if version
    )
    return [loss for loss in losses if loss is not None]


def find_opt_out_lists(core: CoalitionCore) -> set[str]:
    """Return the IDs of the lists that a current policy, or an owner's rules, use with `without_listed`."""
    cores = core.coalitions.list_active_cores()
    texts = {bundle.policy.rules for coalition in cores for bundle in coalition.policies}
    texts |= {
        policy.body.rules for coalition in cores for policy in coalition.record_set.list_by_type(OwnerPolicy)
    }
    names = (name for text in texts if WITHOUT_LISTED in text for name in _parse_opt_out_lists(text))
    return {resolve_asset_id(core, name) for name in names}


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
        f" version {earlier.generation}, so it doesn't filter those people out anymore."
        if fingerprint
        else f"The opt-out list {name} may have lost entries. It can't be compared with version"
        f" {earlier.generation}, which had {earlier.entries:,} entries, because that version's index is"
        " missing or was built with a different key."
    )
    command = (
        f"comity policy confirm-list {quote_for_shell(name)} {change}"
        f" --home {quote_for_shell(home.path.absolute())}"
    )
    return ListLoss(
        version.asset,
        change,
        version.generation,
        earlier.generation,
        earlier.entries,
        lost,
        bool(fingerprint),
        f"{message} If the list is incomplete, correct it and materialize it again.",
        command,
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

"""Describes the protections that each table would lose under a draft epoch, for the members that sign it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from comity.node.client import NodeError
from comity.node.client.governance_schemas import DecisionTrialRequest, DraftPolicies, InheritanceChange
from comity.node.client.list_filters import LIMIT_MAX, ListFilter
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.governance_files import NamedPolicy, encode_draft_policies
from comity.node.coalition.protections import SEAL_PHRASE, PolicyComparison, build_example_asset_ids
from comity.node.signing.context import SigningContext
from comity.protocol.bodies.governance import AssetRule, Policy
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names, unescape_column_name

_UNCHECKED: Final = (
    "Your node did not respond, so derived tables were not checked. A table that gets its own policy entry stops"
    " inheriting sealing and its inputs' data classes."
)


def fetch_inheritance_changes(
    signing: SigningContext, draft: DraftPolicies
) -> list[InheritanceChange] | None:
    """Return the tables whose inherited protections a draft changes, or `None` if the node can't be queried."""
    try:
        # No decision is this recent, so the node doesn't re-evaluate any.
        return (
            signing.create_reader_client()
            .reevaluate_decisions(DecisionTrialRequest(draft, INT_MAX))
            .inheriting
        )
    except (NodeError, ConfigError):
        return None


def describe_protection_losses(signing: SigningContext, file: CoalitionFile) -> list[str]:
    """Return one message for each table or pattern that would lose a protection under the file's draft."""
    if file.draft is None or signing.read_config().member not in file.current_members:
        return []
    before = get_epoch_policies(file, file.epochs[-1])
    after = get_epoch_policies(file, file.draft)
    if before == after:
        return []
    policies = [NamedPolicy(name, policy) for name, policy in after.items()]
    changes = fetch_inheritance_changes(signing, encode_draft_policies(policies, None))
    assets = _fetch_recent_assets(signing)

    lost = defaultdict[str, list[str]](list)
    for name, old in before.items():
        new = after.get(name) or msgspec.structs.replace(old, assets=(), releases=())
        if new != old:
            for subject, phrases in _iter_entry_losses(old, new, assets, file.current_members):
                lost[subject] += phrases
    for change in changes or ():
        lost[change.asset] += _iter_inheritance_losses(before, after, change)

    lines = [
        f"{unescape_asset_names(subject)} will lose a protection: Comity will no longer"
        f" {', and will no longer '.join(dict.fromkeys(phrases))}."
        for subject, phrases in sorted(lost.items())
        if phrases
    ]
    return [*lines, _UNCHECKED] if changes is None else lines


def _fetch_recent_assets(signing: SigningContext) -> set[str]:
    with suppress(NodeError, ConfigError):
        rows = signing.create_reader_client().get_list_page("intents", ListFilter(limit=LIMIT_MAX)).rows
        return {output["asset"] for row in rows for output in row["assets"]}
    return set()


def _iter_entry_losses(
    old: Policy, new: Policy, assets: Iterable[str], members: Iterable[str]
) -> Iterator[tuple[str, list[str]]]:
    """Yield what each known asset loses, and what each pattern loses, which covers the other assets."""
    comparison = PolicyComparison(old, new)
    for asset in assets:
        yield asset, comparison.list_lost_protections(asset)
    for pattern in dict.fromkeys(entry.pattern for entry in (*old.assets, *new.assets)):
        examples = {asset for member in members for asset in build_example_asset_ids(pattern, member)}
        for asset in sorted(examples.difference(assets)):
            yield pattern, comparison.list_lost_protections(asset)


def _iter_inheritance_losses(
    before: Mapping[str, Policy], after: Mapping[str, Policy], change: InheritanceChange
) -> Iterator[str]:
    """Compare a table's new entry with an imaginary earlier entry for each data class that the table inherited."""
    if change.is_unsealed:
        yield SEAL_PHRASE
    for name in sorted(before.keys() & after.keys()):
        if (entry := after[name].find_entry(change.asset)) is None:
            continue
        for data_class in change.replaced_classes:
            old = msgspec.structs.replace(before[name], assets=(AssetRule(change.asset, data_class),))
            yield from PolicyComparison(old, after[name]).list_lost_protections(change.asset)
        if entry.export is not None and entry.export.personal:
            yield f"block personal data in {', '.join(map(unescape_column_name, entry.export.personal))}"

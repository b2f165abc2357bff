"""Describes the protections that each table would lose under a draft epoch, for the members that sign it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import msgspec

from comity.attestation.policy.engine import expand_class_ancestors
from comity.node.cli.terminal.options import SigningOptions
from comity.node.client import NodeError
from comity.node.client.governance_schemas import DecisionTrialRequest, DraftPolicies, InheritanceChange
from comity.node.client.list_filters import LIMIT_MAX, ListFilter
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_view import get_epoch_policies, get_epoch_taxonomy
from comity.node.coalition.governance_files import NamedPolicy, encode_draft_policies
from comity.node.coalition.protections import SEAL_PHRASE, PolicyComparison, build_example_asset_ids
from comity.node.signing.context import SigningContext
from comity.protocol.bodies.governance import AssetRule, Policy, Taxonomy
from comity.protocol.errors import ConfigError
from comity.protocol.limits import INT_MAX
from comity.protocol.serialization.name_escaping import unescape_asset_names, unescape_column_name

_UNCHECKED: Final = (
    "Your node did not respond, so derived tables were not checked. A table that gets its own policy entry stops"
    " inheriting sealing and its inputs' data classes, and the columns that the entry lists stop inheriting classes."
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


def list_table_losses(change: InheritanceChange, reported: Collection[str] = ()) -> list[str]:
    """Return a phrase for the sealing and each column class that a table loses, unless it is already `reported`."""
    phrases = [SEAL_PHRASE] if change.is_unsealed and SEAL_PHRASE not in reported else []
    for name, columns in sorted(change.lost_classes.items()):
        if (
            phrase := f"classify {format_truncated_list(list(map(unescape_column_name, columns)))}"
        ) not in reported:
            phrases.append(f"{phrase} as {name}")
    return phrases


def describe_loss(subject: str, phrases: Iterable[str], *, is_written: bool = True) -> str:
    return (
        f"{unescape_asset_names(subject)}{'' if is_written else ' (not written yet)'} will lose a protection:"
        f" Comity will no longer {', and will no longer '.join(dict.fromkeys(phrases))}"
    )


def require_accepted_losses(
    at: SigningOptions, signing: SigningContext, file: CoalitionFile, *, yes: bool, accept_loss: bool
) -> list[str]:
    """Return a message for each table or pattern that would lose a protection.

    Raises:
        `ConfigError`: if there are any, unless the user has accepted them or the caller can prompt for confirmation.
    """
    losses = describe_protection_losses(signing, file)
    if losses and not accept_loss and (yes or not at.is_interactive):
        raise ConfigError(f"Nothing was signed. {' '.join(losses)} If you intend this, add --accept-loss.")
    return losses


def _read_policies(
    signing: SigningContext, file: CoalitionFile
) -> tuple[Mapping[str, Policy], Mapping[str, Policy]]:
    """Return the policies before and after a draft, or no policies if this organization isn't a member yet."""
    if file.draft is None or not file.epochs or signing.read_config().member not in file.current_members:
        return {}, {}
    return get_epoch_policies(file, file.epochs[-1]), get_epoch_policies(file, file.draft)


def describe_protection_losses(signing: SigningContext, file: CoalitionFile) -> list[str]:
    """Return one message for each table or pattern that would lose a protection under the file's draft."""
    before, after = _read_policies(signing, file)
    lines = list(_describe_wider_issuers(file)) if before else []
    if before == after:
        return lines
    has_partners = len(file.current_members) > 1
    policies = [NamedPolicy(name, policy) for name, policy in after.items()]
    changes = fetch_inheritance_changes(signing, encode_draft_policies(policies, None))
    assets = _fetch_recent_assets(signing)

    lost = defaultdict[str, list[str]](list)
    for name, old in before.items():
        new = after.get(name) or msgspec.structs.replace(old, assets=(), releases=())
        if new != old:
            comparison = PolicyComparison(old, new)
            lines += (f"{line}." for line in comparison.describe_widened_permit_rules(name))
            for subject, asset in _iter_subjects(comparison, assets, file.current_members):
                lost[subject] += comparison.list_lost_protections(asset)
                # Owners' own policies can also test a class, and a signer's node may not have all of them.
                if has_partners:
                    classes = comparison.list_lost_data_classes(asset)
                    lost[subject] += (f"give it the data class {data_class}" for data_class in classes)
    for change in changes or ():
        lost[change.asset] += list_table_losses(change, lost[change.asset])
        lost[change.asset] += _iter_inheritance_losses(before, after, change)

    unwritten = {change.asset for change in changes or () if not change.is_written}
    lines += [
        f"{describe_loss(subject, phrases, is_written=subject not in unwritten)}."
        for subject, phrases in sorted(lost.items())
        if phrases
    ]
    if changes is None and _list_entries(after) - _list_entries(before):
        lines.append(_UNCHECKED)
    return lines


def _list_entries(policies: Mapping[str, Policy]) -> set[AssetRule]:
    return {entry for policy in policies.values() for entry in policy.assets}


def _describe_wider_issuers(file: CoalitionFile) -> Iterator[str]:
    """Describe each authority class that more members could grant under the file's draft."""
    old = get_epoch_taxonomy(file, file.epochs[-1])
    new = get_epoch_taxonomy(file, file.draft) if file.draft else None
    if old is None or new is None:
        return
    members = set(file.current_members)
    for name in (authority.name for authority in old.classes):
        earlier = _collect_issuers(old, name, members)
        if added := (_collect_issuers(new, name, members) & members) - earlier:
            yield (
                f"Every table whose rules require the authority class {name} will lose a protection:"
                f" {', '.join(sorted(added))} will be able to grant that class."
            )


def _collect_issuers(taxonomy: Taxonomy, name: str, members: set[str]) -> set[str]:
    """Return the members that can grant an authority class, either directly or through one of its subclasses."""
    parents = {authority.name: authority.within for authority in taxonomy.classes if authority.within}
    issuers = set[str]()
    for authority in taxonomy.classes:
        if name in expand_class_ancestors([authority.name], parents):
            issuers.update(authority.issuers or members)
    return issuers


def _fetch_recent_assets(signing: SigningContext) -> set[str]:
    with suppress(NodeError, ConfigError):
        rows = signing.create_reader_client().get_list_page("intents", ListFilter(limit=LIMIT_MAX)).rows
        return {output["asset"] for row in rows for output in row["assets"]}
    return set()


def _iter_subjects(
    comparison: PolicyComparison, assets: Iterable[str], members: Iterable[str]
) -> Iterator[tuple[str, str]]:
    """Yield each known asset, and each pattern, which covers the other assets, with an asset ID that stands for it."""
    for asset in assets:
        yield asset, asset
    for pattern in dict.fromkeys(
        entry.pattern for entry in (*comparison.before.assets, *comparison.after.assets)
    ):
        examples = {asset for member in members for asset in build_example_asset_ids(pattern, member)}
        for asset in sorted(examples.difference(assets)):
            yield pattern, asset


def _iter_inheritance_losses(
    before: Mapping[str, Policy], after: Mapping[str, Policy], change: InheritanceChange
) -> Iterator[str]:
    """Compare the policies for a table, with an imaginary entry for each data class that the table inherits."""
    has_entry = any(policy.find_entry(change.asset) for policy in after.values())
    for name in sorted(before.keys() & after.keys()):
        entry = after[name].find_entry(change.asset)
        if entry is None and has_entry:
            continue
        for data_class in change.replaced_classes:
            inherited = (AssetRule(change.asset, data_class),)
            old = msgspec.structs.replace(before[name], assets=inherited)
            new = after[name] if entry else msgspec.structs.replace(after[name], assets=inherited)
            phrases = PolicyComparison(old, new).list_lost_protections(change.asset)
            # Sealing can also be inherited, which only the node can predict.
            yield from (phrase for phrase in phrases if phrase != SEAL_PHRASE)
        if entry is not None and entry.export is not None and entry.export.personal:
            yield f"block personal data in {', '.join(map(unescape_column_name, entry.export.personal))}"

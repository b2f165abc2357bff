"""Describes the consequences of a draft epoch, so that a member can review them before signing.

The messages cover fault tolerance, required upgrades, removed keys, newly shared assets, lost protections, and
departing members.
"""

from __future__ import annotations

from typing import Any, Final

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.libraries.phrases import format_count
from comity.node.cli.membership.protection_losses import describe_protection_losses
from comity.node.client import NodeError
from comity.node.client.list_filters import LIMIT_MAX, ListFilter
from comity.node.client.problems import format_truncated_list
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.fault_tolerance import describe_fault_tolerance
from comity.node.coalition.memberships import list_active_memberships
from comity.node.signing.context import SigningContext
from comity.protocol.bodies.governance import Epoch
from comity.protocol.decision_inputs.editions import UPGRADE_NOTES, select_engine
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import unescape_asset_names

ALL_RECORDS_WARNING: Final = (
    "This is your organization's single-member coalition. Any partner you admit can access all of its"
    " records, including past ones, which reveal the names, columns, and sizes of your internal assets and"
    " who wrote them. This cannot be undone. Instead, create a second coalition with the partner: comity"
    " coalition new"
)
_VERSIONS_REMAIN_VALID: Final = (
    "Its existing asset versions remain valid, and bundles that contain them can still be verified."
)


def describe_draft_consequences(signing: SigningContext, file: CoalitionFile) -> list[str]:
    """Return the messages that a member should read before signing the draft in a coalition file."""
    if file.draft is None or not file.epochs:
        return describe_newly_shared_assets(signing, file)
    before = decode_epoch(file.epochs[-1])
    after = decode_epoch(file.draft)
    lines = [
        (
            f"Fault tolerance in epoch {file.draft.header.number}:"
            f" {describe_fault_tolerance(len(after.members), after.quorum)}."
        )
    ]
    if before.ballot_keys and not after.ballot_keys:
        lines.append(
            "The coalition will have too few members for ballots, so all members will have to sign every"
            " future change."
        )
    if after.ballot_keys and not before.ballot_keys:
        members = ", ".join(member.id for member in after.members)
        lines.append(
            f"First install this version of Comity on all nodes ({members}). Older nodes will remain on"
            f" epoch {file.epochs[-1].header.number}, and their votes will be ignored."
        )
    elif after.engines != before.engines:
        lines.append(
            "First install this version of Comity on all nodes. Older nodes cannot vote under the new rules."
        )
    elif renewals := _describe_removed_key_effects(signing, file, before, after):
        lines += ["No nodes need to be upgraded.", *renewals]
    else:
        lines.append("No nodes need to be upgraded or restarted.")
    if after.engines != before.engines:
        lines += _describe_edition_changes(before, after)
    if len(before.members) == 1 < len(after.members) and before.members[0].id == signing.read_config().member:
        lines.append(
            "The new members will be able to read these rules and all records, and will vote on every step"
            " that the rules cover. To keep your assets internal, create a separate coalition with them"
            " instead: comity coalition new"
        )
    lines += describe_newly_shared_assets(signing, file)
    lines += describe_protection_losses(signing, file)
    remaining_members = {member.id for member in after.members}
    departing_members = [member for member in file.current_members if member not in remaining_members]
    return lines + [
        effect for member in departing_members for effect in _describe_departure_effects(signing, member)
    ]


def _describe_edition_changes(before: Epoch, after: Epoch) -> list[str]:
    old, new = (select_engine(epoch.engines, ENGINES)[1] for epoch in (before, after))
    return [
        change for edition, changes in UPGRADE_NOTES.items() if old < edition <= new for change in changes
    ]


def describe_newly_shared_assets(signing: SigningContext, file: CoalitionFile) -> list[str]:
    """Return a warning if a draft epoch would let partners vote on assets that have so far been internal.

    The warning lists those assets of this organization. The result is a list, which is empty if there is no warning.
    """

    def is_governed(epoch: SignedRecord, asset: str) -> bool:
        return any(policy.find_entry(asset) for policy in get_epoch_policies(file, epoch).values())

    if file.draft is None or len(file.members) == 1:
        return []
    try:
        own_coalitions = [
            e.file.coalition for e in list_active_memberships(signing.home) if len(e.file.members) == 1
        ]
        intent_lists = [
            signing.with_coalition(e)
            .create_reader_client()
            .get_list_page("intents", ListFilter(limit=LIMIT_MAX))
            .rows
            for e in own_coalitions
        ]
    except (NodeError, ConfigError):
        return []
    assets = sorted({output["asset"] for rows in intent_lists for row in rows for output in row["assets"]})
    new = [
        a
        for a in assets
        if is_governed(file.draft, a) and not any(is_governed(e, a) for e in file.epochs[-1:])
    ]
    note = "Partners will vote on steps for the following assets and see their names, columns, and sizes"
    return [f"{note}: {unescape_asset_names(format_truncated_list(new))}."] if new else []


def _describe_removed_key_effects(
    signing: SigningContext, file: CoalitionFile, before: Epoch, after: Epoch
) -> list[str]:
    """Describe how voting is affected if the draft removes a key that signed a node's certificate."""
    previous_keys = {member.id: set(member.keys) for member in before.members}
    certified = {
        (record.header.member, record.header.key) for record in file.get_records_by_kind("node_certificate")
    }
    lines: list[str] = []
    for member in after.members:
        if not previous_keys.get(member.id, set()) - set(member.keys):
            continue
        if member.id != signing.read_config().member:
            lines.append(
                f"{member.id} is removing a key. If that key signed its node's certificate, the node's votes"
                f" will be ignored until {member.id} runs `comity key renew` and restarts the node."
            )
        elif not any((member.id, compute_key_id(key)) in certified for key in member.keys):
            lines.append(
                "Once the change takes effect, your node's votes will be ignored until you run `comity key"
                " renew` and restart the node. In the meantime, the coalition will treat your node as"
                " offline."
            )
            if previous_keys[member.id].intersection(member.keys):
                lines.append(
                    "To avoid missing any votes, renew the node's key and restart it before you propose the"
                    " draft. Use an organization key that you are keeping: comity key renew"
                    " --organization-key FILE"
                )
    return lines


def _describe_departure_effects(signing: SigningContext, member: str) -> list[str]:
    """Describe how a member's departure affects its data, consent, and credentials, as well as open intents."""
    try:
        impact: Any = signing.create_reader_client().get_departure_impact(member)
    except NodeError as exc:
        return [
            f"{member} will no longer be able to write new asset versions. {_VERSIONS_REMAIN_VALID}",
            (
                f"Credentials issued by {member} will become invalid, and members will no longer vote on its"
                " intents."
            ),
            (
                "Could not count the affected assets and credentials, because the node did not respond:"
                f" {exc.message}"
            ),
        ]
    lines = [
        f"{member} writes {format_count(impact['assets'], 'asset')} known to this node. {_VERSIONS_REMAIN_VALID}",
        (
            f"Its {format_count(impact['credentials'], 'active credential')} will become invalid, and members will"
            " no longer vote on its intents."
        ),
    ]
    count = impact["missing_evidence"]
    if count != 0:
        problem = "could not check whether it has all evidence for past decisions"
        if count:
            problem = f"lacks the evidence for {format_count(count, 'record')}"
        lines.append(
            f"Your node {problem}. Evidence that it doesn't fetch before {member} leaves may be lost, and your"
            " audit reports would then be incomplete. Before this change takes effect, run `comity audit` for"
            " this coalition's whole history while all members' nodes are online."
        )
    if impact["shared"]:
        more = impact["shared"] - len(impact["shared_first"])
        first = ", ".join((*impact["shared_first"], *((f"{more} more",) if more else ())))
        if member == signing.read_config().member:
            lines.append(
                f"Your consent is required to use {format_count(impact['shared'], 'asset')} written by other"
                f" members: {first}. After you leave, no one can read the current versions, regardless of"
                " any consent you gave earlier. Before leaving, waive your consent right with `comity"
                " waive`."
            )
            return lines
        lines.append(
            f"Its consent is required to use {impact['shared']} of your assets: {first}. After it leaves, no"
            " one can read the current versions, regardless of any consent it gave earlier. Ask it to waive"
            " its consent right first with `comity waive`, or rematerialize those assets without its data."
        )
    if impact["intents"]:
        lines.append(
            f"Consent from {member} is required for the inputs of {impact['intents']} of your open intents."
            " These intents cannot be decided while it is not a member. Your node withdraws such an intent"
            " when one of its inputs has a newer version."
        )
    return lines

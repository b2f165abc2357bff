"""Warns of a draft's effects before signing: faults, upgrades, dropped keys, newly shared assets, departing members."""

from __future__ import annotations

from typing import Any, Final

from comity.attestation.authority.signing import key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.cli.terminal.formatting import counted
from comity.node.client import NodeError
from comity.node.client.list_filters import LIMIT_MAX, ListFilter
from comity.node.client.problems import first_of
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_signing import epoch_of
from comity.node.coalition.epoch_view import policies_of
from comity.node.coalition.fault_tolerance import tolerance
from comity.node.coalition.memberships import taken_part_in
from comity.node.signing.context import SigningContext
from comity.protocol.bodies.governance import Epoch
from comity.protocol.decision_inputs.editions import CHANGES, engine_for
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.name_escaping import assets_as_written

ALL_RECORDS: Final = (
    "This is your organization's single-member coalition. Any partner you admit can access all of its"
    " records, including past ones, which reveal the names, columns, and sizes of your internal assets and"
    " who wrote them. This cannot be undone. Instead, create a second coalition with the partner: comity"
    " coalition new"
)
_STAY: Final = (
    "Its existing asset versions remain valid, and bundles that contain them can still be verified."
)


def consequences(hand: SigningContext, file: CoalitionFile) -> list[str]:
    """The sentences to read before one signs the draft in a file."""
    if file.draft is None or not file.epochs:
        return newly_shared(hand, file)
    before, after = epoch_of(file.epochs[-1]), epoch_of(file.draft)
    lines = [
        (
            f"Fault tolerance in epoch {file.draft.header.number}: {tolerance(len(after.members), after.quorum)}."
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
    elif renewals := _dropped_key_effects(hand, file, before, after):
        lines += ["No nodes need to be upgraded.", *renewals]
    else:
        lines.append("No nodes need to be upgraded or restarted.")
    if after.engines != before.engines:
        lines += _edition_changes(before, after)
    if len(before.members) == 1 < len(after.members) and before.members[0].id == hand.config().member:
        lines.append(
            "The new members will be able to read these rules and all records, and will vote on every step"
            " that the rules cover. To keep your assets internal, create a separate coalition with them"
            " instead: comity coalition new"
        )
    lines += newly_shared(hand, file)
    staying = {member.id for member in after.members}
    leaving = [member for member in file.in_force if member not in staying]
    return lines + [sentence for member in leaving for sentence in _of_departure(hand, member)]


def _edition_changes(before: Epoch, after: Epoch) -> list[str]:
    old, new = (engine_for(epoch.engines, ENGINES)[1] for epoch in (before, after))
    return [change for edition, changes in CHANGES.items() if old < edition <= new for change in changes]


def newly_shared(hand: SigningContext, file: CoalitionFile) -> list[str]:
    """A sentence about internal assets that partners would decide on under the draft in a file."""

    def covers(epoch: SignedRecord, asset: str) -> bool:
        return any(policy.entry_for(asset) for policy in policies_of(file, epoch).values())

    if file.draft is None or len(file.members) == 1:
        return []
    try:
        own = [e.file.coalition for e in taken_part_in(hand.home) if len(e.file.members) == 1]
        asked = [hand.within(e).reader().listed("intents", ListFilter(limit=LIMIT_MAX)).rows for e in own]
    except (NodeError, ConfigError):
        return []
    assets = sorted({output["asset"] for rows in asked for row in rows for output in row["assets"]})
    new = [a for a in assets if covers(file.draft, a) and not any(covers(e, a) for e in file.epochs[-1:])]
    note = "Partners will vote on steps for the following assets and see their names, columns, and sizes"
    return [f"{note}: {assets_as_written(first_of(new))}."] if new else []


def _dropped_key_effects(hand: SigningContext, file: CoalitionFile, before: Epoch, after: Epoch) -> list[str]:
    """The effects on votes, if the draft drops the key that certified a node."""
    had = {member.id: set(member.keys) for member in before.members}
    certified = {(record.header.member, record.header.key) for record in file.of_kind("node_certificate")}
    lines: list[str] = []
    for member in after.members:
        if not had.get(member.id, set()) - set(member.keys):
            continue
        if member.id != hand.config().member:
            lines.append(
                f"{member.id} is removing a key. If that key signed its node's certificate, the node's votes"
                f" will be ignored until {member.id} runs `comity key renew` and restarts the node."
            )
        elif not any((member.id, key_id(key)) in certified for key in member.keys):
            lines.append(
                "Once the change takes effect, your node's votes will be ignored until you run `comity key"
                " renew` and restart the node. In the meantime, the coalition will treat your node as"
                " offline."
            )
            if had[member.id].intersection(member.keys):
                lines.append(
                    "To avoid missing any votes, renew the node's key and restart it before you propose the"
                    " draft. Use an organization key that you are keeping: comity key renew"
                    " --organization-key FILE"
                )
    return lines


def _of_departure(hand: SigningContext, member: str) -> list[str]:
    """The effects on the data, the consent, the credentials and the open intents of a member that leaves."""
    try:
        known: Any = hand.reader().departure(member)
    except NodeError as exc:
        return [
            f"{member} will no longer be able to write new asset versions. {_STAY}",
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
        f"{member} writes {counted(known['assets'], 'asset')} known to this node. {_STAY}",
        (
            f"Its {counted(known['credentials'], 'active credential')} will become invalid, and members will"
            " no longer vote on its intents."
        ),
    ]
    if known["shared"]:
        more = known["shared"] - len(known["shared_first"])
        first = ", ".join((*known["shared_first"], *((f"{more} more",) if more else ())))
        if member == hand.config().member:
            lines.append(
                f"Your consent is required to use {counted(known['shared'], 'asset')} written by other"
                f" members: {first}. After you leave, no one can read the current versions, regardless of"
                " any consent you gave earlier. Before leaving, waive your consent right with `comity"
                " waive`."
            )
            return lines
        lines.append(
            f"Its consent is required to use {known['shared']} of your assets: {first}. After it leaves, no"
            " one can read the current versions, regardless of any consent it gave earlier. Ask it to waive"
            " its consent right first with `comity waive`, or rematerialize those assets without its data."
        )
    if known["intents"]:
        lines.append(
            f"Consent from {member} is required for the inputs of {known['intents']} of your open intents."
            " These intents cannot be decided while it is not a member. Your node withdraws such an intent"
            " when one of its inputs has a newer version."
        )
    return lines

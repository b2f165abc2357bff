"""Warns of a draft's effects before signing: faults, upgrades, dropped keys, newly shared assets, departing members."""

from __future__ import annotations

from typing import Any, Final

from comity.attestation.authority.signing import key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.cli.terminal.words import counted
from comity.node.client import NodeError
from comity.node.client.problems import first_of
from comity.node.client.selections import LIMIT_MAX, Selection
from comity.node.coalition.coalition_file import CoalitionFile
from comity.node.coalition.epoch_view import policies_of
from comity.node.coalition.fault_tolerance import tolerance
from comity.node.coalition.founding import epoch_of
from comity.node.coalition.memberships import taken_part_in
from comity.node.signing.hand import Hand
from comity.protocol.bodies.governance import Epoch
from comity.protocol.deciding.editions import CHANGES, engine_for
from comity.protocol.errors import ConfigError
from comity.protocol.writing.envelope import SignedRecord
from comity.protocol.writing.spelling import assets_as_written

ALL_RECORDS: Final = (
    "this is your coalition of one. A partner that you admit can get all of its records, also earlier ones: the"
    " names, columns and sizes of your internal assets, and who wrote them. You cannot undo that. Found a second"
    " coalition with the partner instead: comity coalition new"
)
_STAY: Final = "Its versions stay valid, and bundles that hold them verify."


def consequences(hand: Hand, file: CoalitionFile) -> list[str]:
    """The sentences to read before one signs the draft in a file."""
    if file.draft is None or not file.epochs:
        return newly_shared(hand, file)
    before, after = epoch_of(file.epochs[-1]), epoch_of(file.draft)
    lines = [f"After epoch {file.draft.header.number}, {tolerance(len(after.members), after.quorum)}."]
    if before.ballot_keys and not after.ballot_keys:
        lines.append("It has too few members for ballots: from then on, all members sign every change.")
    if after.ballot_keys and not before.ballot_keys:
        members = ", ".join(member.id for member in after.members)
        lines.append(
            f"Install this version of Comity on all nodes first ({members}): an older node stays at epoch "
            f"{file.epochs[-1].header.number}, and its votes do not count any more."
        )
    elif after.engines != before.engines:
        lines.append(
            "Install this version of Comity on all nodes first: an older node cannot vote under the new rules."
        )
    elif renewals := _dropped_key_effects(hand, file, before, after):
        lines += ["No node has to be upgraded.", *renewals]
    else:
        lines.append("No node has to be upgraded or restarted.")
    if after.engines != before.engines:
        lines += _edition_changes(before, after)
    if len(before.members) == 1 < len(after.members) and before.members[0].id == hand.config().member:
        lines.append(
            "The newcomers read these rules and all records, and vote on every step that the rules cover. To keep "
            "assets internal, found a further coalition with them instead: comity coalition new"
        )
    lines += newly_shared(hand, file)
    staying = {member.id for member in after.members}
    leaving = [member for member in file.in_force if member not in staying]
    return lines + [sentence for member in leaving for sentence in _of_departure(hand, member)]


def _edition_changes(before: Epoch, after: Epoch) -> list[str]:
    old, new = (engine_for(epoch.engines, ENGINES)[1] for epoch in (before, after))
    return [change for edition, changes in CHANGES.items() if old < edition <= new for change in changes]


def newly_shared(hand: Hand, file: CoalitionFile) -> list[str]:
    """A sentence about internal assets that partners would decide on under the draft in a file."""

    def covers(epoch: SignedRecord, asset: str) -> bool:
        return any(policy.entry_for(asset) for policy in policies_of(file, epoch).values())

    if file.draft is None or len(file.members) == 1:
        return []
    try:
        own = [e.file.coalition for e in taken_part_in(hand.home) if len(e.file.members) == 1]
        asked = [hand.within(e).reader().listed("intents", Selection(limit=LIMIT_MAX)).rows for e in own]
    except (NodeError, ConfigError):
        return []
    assets = sorted({output["asset"] for rows in asked for row in rows for output in row["assets"]})
    new = [a for a in assets if covers(file.draft, a) and not any(covers(e, a) for e in file.epochs[-1:])]
    note = "Partners will vote on the steps of these assets of yours, and read their names, columns and sizes"
    return [f"{note}: {assets_as_written(first_of(new))}."] if new else []


def _dropped_key_effects(hand: Hand, file: CoalitionFile, before: Epoch, after: Epoch) -> list[str]:
    """The effects on votes, if the draft drops the key that certified a node."""
    had = {member.id: set(member.keys) for member in before.members}
    certified = {(record.header.member, record.header.key) for record in file.of_kind("node_certificate")}
    lines: list[str] = []
    for member in after.members:
        if not had.get(member.id, set()) - set(member.keys):
            continue
        if member.id != hand.config().member:
            lines.append(
                f"{member.id} drops a key. If that key signed the certificate of its node, the votes of the node do "
                "not count from then on, until it has run comity key renew and restarted the node."
            )
        elif not any((member.id, key_id(key)) in certified for key in member.keys):
            lines.append(
                "The votes of your node do not count from then on, until you have run comity key renew and restarted "
                "it. Until then, the coalition decides as if your node were down."
            )
            if had[member.id].intersection(member.keys):
                lines.append(
                    "To lose no vote, do both before you propose the draft, with a key that stays: comity key renew "
                    "--organization-key FILE"
                )
    return lines


def _of_departure(hand: Hand, member: str) -> list[str]:
    """The effects on the data, the consent, the credentials and the open intents of a member that leaves."""
    try:
        known: Any = hand.reader().departure(member)
    except NodeError as exc:
        return [
            f"{member} writes no new versions. {_STAY}",
            f"Credentials that {member} issued end, and nobody votes on its intents.",
            f"The node does not answer, so the affected assets and credentials were not counted: {exc.message}.",
        ]
    ends = "ends" if known["credentials"] == 1 else "end"
    lines = [
        f"{member} writes {counted(known['assets'], 'asset')} that this node knows. {_STAY}",
        f"Its {counted(known['credentials'], 'credential')} in force {ends}, and nobody votes on its intents.",
    ]
    if known["shared"]:
        more = known["shared"] - len(known["shared_first"])
        first = ", ".join((*known["shared_first"], *((f"{more} more",) if more else ())))
        if member == hand.config().member:
            lines.append(
                f"You have a consent right over {counted(known['shared'], 'asset')} of other members: {first}. Nobody"
                " may read their present versions after you have left, whatever you consented to before. Waive your"
                " consent right first, with comity waive."
            )
            return lines
        lines.append(
            f"It has a consent right over {counted(known['shared'], 'asset')} of yours: {first}. Nobody may read their"
            " present versions after it has left, whatever it consented to before. Ask it to waive its consent right"
            " first, with comity waive; or materialize them again without its data."
        )
    if known["intents"]:
        lines.append(
            f"{member} has a consent right over inputs of {counted(known['intents'], 'open intent')} of yours. Such an"
            " intent cannot be decided while it is not a member. Your node withdraws it when an input has a newer"
            " version."
        )
    return lines

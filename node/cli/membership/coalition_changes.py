"""`comity coalition admit`, `upgrade`, `rekey`, `dismiss`, `leave` and `succeed`: draft a change of a coalition."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.membership.coalition_words import say_drafted
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import naming
from comity.node.cli.terminal.options import (
    CommonOptions,
    DraftFileOption,
    ForceOption,
    SigningOptions,
    argument,
    flag,
    option,
    require_free,
)
from comity.node.cli.terminal.output import Console, show, show_lines, warn
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.attestation.authority.authoring import Author
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.hand import Hand

app = new_app()


def _draft(
    at: SigningOptions,
    hand: Hand,
    out: Path,
    draft: Callable[[CoalitionFile, Author, int], CoalitionFile],
    *,
    force: bool,
    signs: bool = True,
) -> dict[str, Any]:
    """Draft the next epoch, say its consequences, sign it, and write it. Return the values that the command prints.

    Args:
        draft: gets the coalition file of the home, the organization's author, and the time.
        signs: whether this organization still has to sign what `draft` returns.
    """
    from comity.node.cli.membership.draft_consequences import consequences
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.coalition_file import write_coalition
    from comity.node.coalition.epoch_view import changes_of, standing_of
    from comity.node.coalition.founding import sign_draft
    from comity.node.coalition.name_warnings import epoch_warnings
    from comity.node.coalition.signed_successors import note_drafted
    from comity.node.signing.hand import now

    held = hand.coalition()
    author = hand.organization(at.organization_key, held.coalition)
    file = draft(held, author, now())
    changes, effects = changes_of(file), consequences(hand, file)
    if effects and not at.as_json:
        Console().print(*effects)
    warnings = epoch_warnings(file) if signs else []
    drafted = file
    if signs:
        file = sign_draft(file, author, read_card(hand.home.card), now())
    warnings += note_drafted(hand.home, author.member, drafted, out)
    value = standing_of(file) | {
        "file": str(out),
        "changes": changes,
        "consequences": effects,
        "warnings": warnings,
    }
    write_coalition(out, file, replace=force)
    return value


@command(
    app,
    "admit",
    "comity coalition admit newcomer/card.toml --out next.toml",
    "comity coalition sign next.toml --home NEWCOMERS-HOME",
    "comity coalition propose next.toml",
)
def admit(
    at: SigningOptions,
    card: Annotated[list[Path], argument("CARD", "The public card of a new member. May be repeated.")],
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) with more members.

    The newcomer signs the draft first. Then propose it, and the other members sign the proposal: all of them, or a
    quorum in a coalition with ballots. Running nodes take the change without a restart. The newcomer then joins with
    a member's coalition.toml.

    A new member can get all records, also earlier ones. Do not admit partners to your coalition of one.
    """
    from comity.node.cli.membership.draft_consequences import ALL_RECORDS
    from comity.node.coalition.cards import card_warnings, read_card, require_distinct
    from comity.node.coalition.next_epoch_drafts import draft_successor

    require_free(out, force=force)
    hand = at.hand()
    cards = [read_card(path) for path in card]
    require_distinct(cards)
    doubts = card_warnings(cards, hand.coalition().members)
    if len(hand.coalition().members) == 1:
        warn([ALL_RECORDS], strict=False)
    value = _draft(at, hand, out, partial(draft_successor, cards=cards), force=force)
    value["warnings"] = [*doubts, *value["warnings"]]

    def say(console: Console) -> None:
        say_drafted(console, hand, value)
        console.print(
            "The newcomer signs before you propose, and counts for the quorum at once (docs/join.md)."
        )

    show(value, at.as_json, say)


@command(
    app,
    "upgrade",
    "comity coalition upgrade --out next.toml",
    "comity coalition sign next.toml --home EVERY-MEMBERS-HOME",
    "comity coalition join next.toml --home EVERY-MEMBERS-HOME",
)
def upgrade(
    at: SigningOptions,
    ballots: Annotated[
        bool,
        flag(
            "--ballots",
            "From then on, a quorum changes the coalition, instead of all members. It needs four members.",
        ),
    ] = False,
    publisher: Annotated[
        list[str] | None,
        option(
            "MEMBER", "From then on, this member publishes reference values, and no other. May be repeated."
        ),
    ] = None,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that uses the newest judgement rules of this version of Comity.

    First install this version of Comity on all nodes: an older node cannot vote under the new configuration
    version. Until then all nodes judge by the old rules, and no vote is lost. The draft says what the new rules change.

    With --ballots, this is the last configuration version that needs all signatures. After it, a quorum of the
    members signs a change, and their nodes choose it within seconds. So one silent or unwilling member does not stop
    the coalition.

    With --publisher, a step has tier 0 until a publisher recognises its code and packages. Tiers 2 and 3 need one.
    """
    from comity.attestation.bundles.engine_ids import engine_id
    from comity.node.coalition.founding import epoch_of
    from comity.node.coalition.name_warnings import require_members
    from comity.node.coalition.next_epoch_drafts import Changes, draft_successor

    require_free(out, force=force)
    hand = at.hand()

    def draft(held: CoalitionFile, author: Author, now: int) -> CoalitionFile:
        newest = held.epochs and epoch_of(held.epochs[-1]).engines == (engine_id(),)
        changes: Changes = {"upgrade": not (newest and (ballots or publisher)), "ballots": ballots}
        if publisher:
            require_members("--publisher", publisher, list(held.in_force))
            changes["publishers"] = publisher
        return draft_successor(held, author, now, **changes)

    value = _draft(at, hand, out, draft, force=force)
    show(value, at.as_json, lambda out_: say_drafted(out_, hand, value))


@command(
    app,
    "rekey",
    "comity key new /media/stick/organization-2.pem",
    "comity coalition rekey --add /media/stick/organization-2.pub.json --out next.toml",
    "comity coalition rekey --add organization-2.pem --drop HOME/keys/organization.pub.json --out next.toml",
    "comity coalition rekey --add 'pkcs11:token=comity?module-path=/usr/lib/vendor.so'"
    " --drop HOME/keys/organization.pub.json",
)
def rekey(
    at: SigningOptions,
    add: Annotated[
        list[str] | None,
        option(
            "KEY",
            "The public file of a key to add, or a pkcs11: or command: address, which is remembered. If you drop the"
            " key that signs, give the private file or the address of a new key. May be repeated.",
        ),
    ] = None,
    drop: Annotated[
        list[str] | None,
        option("KEY", "The public file or the address of a key to drop. May be repeated."),
    ] = None,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) with other keys for this organization: a spare key, or a new one.

    In a coalition with ballots, the draft also names this node for them. After a node was restored from a backup, run
    the command without --add and --drop.

    All members sign the draft, or a quorum if there are ballots. Any key of an organization can sign for it, so the
    loss of one key does no harm if you keep a spare key elsewhere. Records that a dropped key signed no longer count;
    `comity key renew` signs them again.
    """
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.next_epoch_drafts import draft_keys, read_keys
    from comity.node.home.remembered_devices import recalled, remember, remembered
    from comity.node.home.signing_devices import Device

    require_free(out, force=force)
    hand = at.hand()
    places = [hand.place(name) for name in add or ()]
    added, signer = read_keys(places, hand.passphrase)
    dropped, _ = read_keys([hand.place(name) for name in drop or ()], hand.passphrase)
    devices = [place for place in places if isinstance(place, Device)]
    for device in devices:
        device.check()

    def draft(held: CoalitionFile, author: Author, now: int) -> CoalitionFile:
        voter = read_card(hand.home.card).node_key
        known, other = remembered(hand.home), signer
        staying = [key for key in held.keys_of(author.member) if key in known and key not in dropped]
        if other is None and author.signer.public in dropped and staying:
            other = recalled(hand.home, known[staying[0]])
        return draft_keys(held, author, now, add=added, drop=dropped, signer=other, voter=voter)

    value = _draft(at, hand, out, draft, force=force, signs=False)
    for device in devices:
        remember(hand.home, device)

    def say(out_: Console) -> None:
        say_drafted(out_, hand, value)
        if dropped:
            out_.print(
                "When the change is in force, sign the records of the old key again, and restart the node:"
            )
            named = "" if devices else " --organization-key FILE"
            out_.print(f"  comity key renew --home {hand.home.word}{named}")
            out_.print(
                "If nobody else had the old key, add --again all. Otherwise the command lists the records."
            )
            if hand.home.has_several:
                out_.print("The node's other coalitions keep the old key until you replace it there, too.")

    show(value, at.as_json, say)


@command(
    app,
    "dismiss",
    "comity coalition dismiss clinic-south.example --out next.toml",
    "comity coalition propose next.toml --reason partner_silent",
)
def dismiss(
    at: SigningOptions,
    member: Annotated[str, argument("MEMBER", "The member that leaves, by its domain.")],
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) without one of the members.

    In a coalition with ballots, the others can decide this alone: the member's silence counts as a no. Without ballots
    the member has to sign, too. If it does not, found a successor coalition: `comity coalition succeed`.
    """
    _draft_without(at, member, out, force=force)


@command(
    app,
    "leave",
    "comity coalition leave --out next.toml",
    "comity coalition propose next.toml",
    "comity coalition leave --coalition study --at-once",
)
def leave(
    at: SigningOptions,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
    at_once: Annotated[
        bool,
        flag(
            "--at-once",
            "Stop taking part now, without a new configuration version. The node needs another coalition.",
        ),
    ] = False,
) -> None:
    """Leave a coalition: draft a configuration version (epoch) without this organization.

    The others sign it like any change. Until it is in force, your node goes on as before. With --at-once it stops
    voting there, and the others count it as silent until they dismiss it. Your node keeps the records either way.
    """
    if at_once:
        _leave_at_once(at)
        return
    _draft_without(at, at.hand().config().member, out, force=force)


def _leave_at_once(at: CommonOptions) -> None:
    """Note in the home that the organization has left, unless this is its only coalition. A running node sees it."""
    from comity.node.coalition.memberships import memberships
    from comity.node.home.private_files import write_file

    hand = at.hand()
    file = hand.coalition()
    if not any(held.home != hand.home and held.belonging.part == "member" for held in memberships(hand.home)):
        raise ConfigError(
            f"{file.name} is the only coalition of this node: to take no part in it, stop the node"
        )
    write_file(hand.home.left, b"")

    show_lines(
        {"name": file.name, "coalition": hand.coalition_id().hex(), "left": True},
        at.as_json,
        f"This node has left {file.name}. Its node keeps the records, and takes part in no decision there.",
        "Steps that read data of its other members are refused, because these cannot be asked any more.",
        f"To come back: comity coalition join {word(hand.home.coalition)}",
    )


def _draft_without(at: SigningOptions, member: str, out: Path, *, force: bool) -> None:
    from comity.node.coalition.founding import epoch_of
    from comity.node.coalition.next_epoch_drafts import draft_successor

    require_free(out, force=force)
    hand = at.hand()
    value = _draft(at, hand, out, partial(draft_successor, without=member), force=force)
    by_ballot = bool(epoch_of(hand.coalition().epochs[-1]).ballot_keys)

    def say(out_: Console) -> None:
        say_drafted(out_, hand, value)
        if not by_ballot and member != hand.config().member:
            out_.print(
                f"This coalition has no ballots, so {member} has to sign its own dismissal. If it does not,",
                "the others can go on in a successor coalition:",
                f"  comity coalition succeed {word(hand.home.coalition)} --card CARD --card CARD --home NEW-HOME",
            )

    show(value, at.as_json, say)


@command(
    app,
    "succeed",
    "comity coalition succeed OLD-HOME/coalition.toml --card north/card.toml --card south/card.toml --home north",
    "comity coalition sign coalition.toml --home OTHER-HOME",
)
def succeed(
    at: SigningOptions,
    old: Annotated[Path, argument("FILE", "The coalition file of the old coalition.")],
    card: Annotated[
        list[Path],
        option("FILE", "The public card of a member. Give one for each member.", "--card"),
    ],
    out: DraftFileOption = Path("coalition.toml"),
    force: ForceOption = False,
) -> None:
    """Found the successor of a coalition that cannot change itself any more, because too many members are gone.

    It has the same name, taxonomy and policies, and its first configuration version (epoch) names the last one of the
    old coalition. Each member signs and joins it as any new coalition, and its versions cross into it. A member that
    starts with a new node directory keeps the old one, whose bundles verify with the old roots. It records its present
    data again with `comity adopt`.
    """
    from comity.node.coalition.cards import card_warnings, read_card, require_distinct
    from comity.node.coalition.coalition_file import read_coalition, write_coalition
    from comity.node.coalition.epoch_view import policies_of, standing_of, taxonomy_of
    from comity.node.coalition.founding import draft_genesis, sign_draft
    from comity.node.coalition.governance_files import NamedPolicy
    from comity.node.signing.hand import now

    require_free(out, force=force)
    hand, cards = at.hand(), [read_card(path) for path in card]
    require_distinct(cards)
    before = read_coalition(old)
    with naming(old):
        standing_of(before)
        classes = taxonomy_of(before, before.epochs[-1]) if before.epochs else None
    if classes is None:
        raise ConfigError(f"{old}: this coalition was never founded, or the file lacks its taxonomy")
    newest = before.epochs[-1]
    policies = [NamedPolicy(name, body) for name, body in policies_of(before, newest).items()]
    author = hand.organization(at.organization_key, None)
    file = draft_genesis(before.name, cards, classes, policies, author, now(), founded_from=newest.id)
    file = sign_draft(file, author, read_card(hand.home.card), now())
    value = standing_of(file) | {
        "file": str(out),
        "founded_from": newest.id.hex(),
        "warnings": card_warnings(cards),
    }
    write_coalition(out, file, replace=force)
    show(value, at.as_json, lambda out_: say_drafted(out_, hand, value))

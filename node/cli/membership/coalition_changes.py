"""`comity coalition admit`, `upgrade`, `rekey`, `dismiss`, `leave` and `succeed`: draft a change of a coalition."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.membership.coalition_output import say_drafted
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
    from comity.attestation.authority.authoring import SigningIdentity
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.context import SigningContext

app = new_app()


def _draft(
    at: SigningOptions,
    hand: SigningContext,
    out: Path,
    draft: Callable[[CoalitionFile, SigningIdentity, int], CoalitionFile],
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
    from comity.node.coalition.epoch_signing import sign_draft
    from comity.node.coalition.epoch_view import changes_of, standing_of
    from comity.node.coalition.name_warnings import epoch_warnings
    from comity.node.coalition.signed_successors import note_drafted
    from comity.node.signing.context import now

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


AddedKeysOption = Annotated[
    list[str] | None,
    option(
        "KEY",
        "An organization key to add. Pass a public key file, or a `pkcs11:` or `command:` URI, which is"
        " saved for later commands. If you are also removing your current signing key, the command must be"
        " able to sign with the new key, so pass the new key's private key file or URI. Can be repeated.",
    ),
]


@command(
    app,
    "admit",
    "comity coalition admit newcomer/card.toml --out next.toml",
    "comity coalition sign next.toml --home NEW_MEMBER_DIR",
    "comity coalition propose next.toml",
)
def admit(
    at: SigningOptions,
    card: Annotated[list[Path], argument("CARD", "The public identity file (card.toml) of each new member.")],
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that adds members to the coalition.

    Have the new member sign the draft first, and then propose it to the existing members. All of them must
    sign, or only a quorum if the coalition uses ballots. Running nodes apply the change without a restart.
    The new member then runs `comity coalition join` with a copy of any existing member's coalition.toml.

    A new member can access all of the coalition's records, including those from before it joined. Do not
    admit partners to your organization's single-member coalition.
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
            "The new member must sign the draft before you propose it, and counts toward the quorum as soon"
            " as it is admitted. See docs/join.md."
        )

    show(value, at.as_json, say)


@command(
    app,
    "upgrade",
    "comity coalition upgrade --out next.toml",
    "comity coalition sign next.toml --home EACH_MEMBER_DIR",
    "comity coalition join next.toml --home EACH_MEMBER_DIR",
)
def upgrade(
    at: SigningOptions,
    ballots: Annotated[
        bool,
        flag(
            "--ballots",
            "Enable ballots, so that future changes need only a quorum of members instead of all of them."
            " Requires at least four members.",
        ),
    ] = False,
    publisher: Annotated[
        list[str] | None,
        option(
            "MEMBER",
            "A member that the coalition trusts to publish reference values, which are the expected hashes"
            " of approved code and machines. Can be repeated. The members that you specify replace all"
            " current publishers.",
        ),
    ] = None,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that upgrades the coalition to the latest policy engine.

    First upgrade every node to this release of Comity, because nodes on older releases cannot vote once the
    draft takes effect. Until then, all nodes keep using the old policy engine, so voting is not interrupted.
    The draft describes what the new engine changes.

    With --ballots, all members must still sign this draft, but later configuration changes need signatures
    from only a quorum, and the nodes apply them within seconds. This prevents a single unresponsive or
    uncooperative member from blocking the coalition.

    Use --publisher to choose the members that may publish reference values, which are the expected hashes of
    approved code and packages. Once a coalition has a publisher, a step has trust tier 0 unless its code and
    packages match published values. Steps can reach tiers 2 and 3 only if the coalition has a publisher.
    """
    from comity.attestation.bundles.engine_ids import engine_id
    from comity.node.coalition.epoch_signing import epoch_of
    from comity.node.coalition.name_warnings import require_members
    from comity.node.coalition.next_epoch_drafts import EpochChanges, draft_successor

    require_free(out, force=force)
    hand = at.hand()

    def draft(held: CoalitionFile, author: SigningIdentity, now: int) -> CoalitionFile:
        newest = held.epochs and epoch_of(held.epochs[-1]).engines == (engine_id(),)
        changes: EpochChanges = {"upgrade": not (newest and (ballots or publisher)), "ballots": ballots}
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
    "comity coalition rekey --add organization-2.pem --drop NODE_DIR/keys/organization.pub.json --out next.toml",
    "comity coalition rekey --add 'pkcs11:token=comity?module-path=/usr/lib/vendor.so'"
    " --drop NODE_DIR/keys/organization.pub.json",
)
def rekey(
    at: SigningOptions,
    add: AddedKeysOption = None,
    drop: Annotated[
        list[str] | None,
        option("KEY", "A key to remove, as a public key file or URI. Can be repeated."),
    ] = None,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that adds or removes your organization's keys.

    All members must sign the draft, or only a quorum if the coalition uses ballots. Any of an organization's
    keys can sign on its behalf, so a spare key stored elsewhere protects you if one key is lost. Records
    signed with a removed key become invalid until you re-sign them with `comity key renew`.

    If the coalition uses ballots, the draft also registers this node as a voter on configuration changes.
    After restoring a node from a backup, run the command without --add or --drop to register the restored
    node.
    """
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.next_epoch_drafts import draft_keys, read_keys
    from comity.node.node_dir.remembered_devices import recalled, remember, remembered
    from comity.node.node_dir.signing_devices import SigningDevice

    require_free(out, force=force)
    hand = at.hand()
    places = [hand.place(name) for name in add or ()]
    added, signer = read_keys(places, hand.passphrase)
    dropped, _ = read_keys([hand.place(name) for name in drop or ()], hand.passphrase)
    devices = [place for place in places if isinstance(place, SigningDevice)]
    for device in devices:
        device.check()

    def draft(held: CoalitionFile, author: SigningIdentity, now: int) -> CoalitionFile:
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
                "Once the change takes effect, re-sign the records signed with the old key, and then"
                " restart the node:"
            )
            named = "" if devices else " --organization-key FILE"
            out_.print(f"  comity key renew --home {hand.home.word}{named}")
            out_.print(
                "If no one else had access to the old key, add --re-sign all. Otherwise, the command lists"
                " the records for you to review."
            )
            if hand.home.has_several:
                out_.print(
                    "The node's other coalitions will keep using the old key until you replace it in each"
                    " of them."
                )

    show(value, at.as_json, say)


@command(
    app,
    "dismiss",
    "comity coalition dismiss clinic-south.example --out next.toml",
    "comity coalition propose next.toml --reason partner_silent",
)
def dismiss(
    at: SigningOptions,
    member: Annotated[str, argument("MEMBER", "Domain of the member to remove.")],
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that removes a member from the coalition.

    If the coalition uses ballots, the other members can remove a member without its agreement, and a member
    that does not respond counts as a no vote. Without ballots, the member that is being removed must also
    sign the draft. If it refuses to sign, replace the coalition by using `comity coalition create-successor`.
    """
    _draft_without(at, member, out, force=force)


@command(
    app,
    "leave",
    "comity coalition leave --out next.toml",
    "comity coalition propose next.toml",
    "comity coalition leave --coalition study --immediately",
)
def leave(
    at: SigningOptions,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
    at_once: Annotated[
        bool,
        flag(
            "--immediately",
            "Stop participating immediately, without a new configuration version. The node must belong to"
            " at least one other coalition.",
            former="--at-once",
        ),
    ] = False,
) -> None:
    """Leave a coalition by drafting a configuration version (epoch) that removes your organization.

    The other members sign the draft like any other change, and your node keeps participating until it takes
    effect. With --immediately, your node stops voting right away, and the other members treat it as
    unresponsive until they remove your organization. In both cases, your node retains its records.
    """
    if at_once:
        _leave_at_once(at)
        return
    _draft_without(at, at.hand().config().member, out, force=force)


def _leave_at_once(at: CommonOptions) -> None:
    """Note in the home that the organization has left, unless this is its only coalition. A running node sees it."""
    from comity.node.coalition.memberships import memberships
    from comity.node.node_dir.private_files import write_file

    hand = at.hand()
    file = hand.coalition()
    if not any(held.home != hand.home and held.belonging.part == "member" for held in memberships(hand.home)):
        raise ConfigError(
            f"Cannot leave {file.name} with --immediately, because it is this node's only coalition. To stop"
            " participating, stop the node."
        )
    write_file(hand.home.left, b"")

    show_lines(
        {"name": file.name, "coalition": hand.coalition_id().hex(), "left": True},
        at.as_json,
        f"This node has left {file.name}. It retains its records but no longer votes in that coalition.",
        "Steps that read data owned by the coalition's other members will be refused, because the node can"
        " no longer request their consent.",
        "To rejoin, run:",
        f"  comity coalition join {word(hand.home.coalition)}",
    )


def _draft_without(at: SigningOptions, member: str, out: Path, *, force: bool) -> None:
    from comity.node.coalition.epoch_signing import epoch_of
    from comity.node.coalition.next_epoch_drafts import draft_successor

    require_free(out, force=force)
    hand = at.hand()
    value = _draft(at, hand, out, partial(draft_successor, without=member), force=force)
    by_ballot = bool(epoch_of(hand.coalition().epochs[-1]).ballot_keys)

    def say(out_: Console) -> None:
        say_drafted(out_, hand, value)
        if not by_ballot and member != hand.config().member:
            out_.print(
                f"This coalition does not use ballots, so {member} must sign its own dismissal.",
                "If it won't sign, the remaining members can continue in a successor coalition:",
                f"  comity coalition create-successor {word(hand.home.coalition)} --card CARD --card CARD"
                " --home NEW_DIR",
            )

    show(value, at.as_json, say)


@command(
    app,
    "create-successor",
    "comity coalition create-successor OLD_DIR/coalition.toml --card north/card.toml --card south/card.toml"
    " --home north",
    "comity coalition sign coalition.toml --home OTHER_DIR",
    former="succeed",
)
def succeed(
    at: SigningOptions,
    old: Annotated[Path, argument("FILE", "The old coalition's coalition file.")],
    card: Annotated[
        list[Path],
        option(
            "FILE",
            "A member's public identity file (card.toml). Repeat for each member of the new coalition.",
            "--card",
        ),
    ],
    out: DraftFileOption = Path("coalition.toml"),
    force: ForceOption = False,
) -> None:
    """Create a successor to a coalition that has lost too many members to approve changes.

    The new coalition has the same name, taxonomy, and policies as the old one, and its first configuration
    version (epoch) references the old coalition's final version. Members sign and join it like any new
    coalition. If a member keeps its node directory, its existing asset versions are transferred to the new
    coalition automatically when a step reads them.

    If you join the new coalition with a new node directory, run `comity adopt` to register your current data
    again. Keep the old node directory, because bundles exported from it can still be verified with the old
    coalition's roots file.
    """
    from comity.node.coalition.cards import card_warnings, read_card, require_distinct
    from comity.node.coalition.coalition_file import read_coalition, write_coalition
    from comity.node.coalition.epoch_signing import draft_genesis, sign_draft
    from comity.node.coalition.epoch_view import policies_of, standing_of, taxonomy_of
    from comity.node.coalition.governance_files import NamedPolicy
    from comity.node.signing.context import now

    require_free(out, force=force)
    hand, cards = at.hand(), [read_card(path) for path in card]
    require_distinct(cards)
    before = read_coalition(old)
    with naming(old):
        standing_of(before)
        classes = taxonomy_of(before, before.epochs[-1]) if before.epochs else None
    if classes is None:
        raise ConfigError(
            f"{old}: Cannot create a successor, because this coalition was never established or the file is"
            " missing its taxonomy."
        )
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

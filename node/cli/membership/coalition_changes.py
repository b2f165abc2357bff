"""Commands that draft a change to a coalition's members, keys, or policy engine.

These are `comity coalition admit`, `upgrade`, `rekey`, `dismiss`, `leave`, and `create-successor`.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.membership.coalition_output import print_draft_summary
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import prefix_errors_with_path
from comity.node.cli.terminal.options import (
    CommonOptions,
    DraftFileOption,
    ForceOption,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import Console, print_output, print_warnings, show_lines
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.attestation.authority.authoring import SigningIdentity
    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.context import SigningContext

app = create_command_group()


def _write_next_epoch_draft(
    at: SigningOptions,
    signing: SigningContext,
    out: Path,
    build_draft: Callable[[CoalitionFile, SigningIdentity, int], CoalitionFile],
    *,
    force: bool,
    should_sign: bool = True,
) -> dict[str, Any]:
    """Draft the next epoch, print its consequences, sign it, and write it to `out`.

    Args:
        build_draft: Creates the draft from the current coalition file, the signing identity, and the time.
        should_sign: Whether this organization still needs to sign the file that `build_draft` returns.

    Returns:
        The values that the command prints.
    """
    from comity.node.cli.membership.draft_consequences import describe_draft_consequences
    from comity.node.coalition.cards import read_card
    from comity.node.coalition.coalition_file import write_coalition_file
    from comity.node.coalition.epoch_signing import sign_draft
    from comity.node.coalition.epoch_view import list_draft_changes, summarize_coalition_status
    from comity.node.coalition.name_warnings import check_epoch_policies
    from comity.node.coalition.signed_successors import record_new_draft
    from comity.node.signing.context import now

    current = signing.read_coalition_file()
    identity = signing.load_organization_identity(at.organization_key, current.coalition)
    file = build_draft(current, identity, now())
    changes = list_draft_changes(file)
    effects = describe_draft_consequences(signing, file)
    if effects and not at.as_json:
        Console().print(*effects)
    warnings = check_epoch_policies(file) if should_sign else []
    drafted = file
    if should_sign:
        file = sign_draft(file, identity, read_card(signing.home.card), now())
    warnings += record_new_draft(signing.home, identity.member, drafted, out)
    value = summarize_coalition_status(file) | {
        "file": str(out),
        "changes": changes,
        "consequences": effects,
        "warnings": warnings,
    }
    write_coalition_file(out, file, replace=force)
    return value


AddedKeysOption = Annotated[
    list[str] | None,
    declare_option(
        "KEY",
        "An organization key to add. Pass a public key file, or a `pkcs11:` or `command:` URI, which is"
        " saved for later commands. If you are also removing your current signing key, the command must be"
        " able to sign with the new key, so pass the new key's private key file or URI. Can be repeated.",
    ),
]


@register_command(
    app,
    "admit",
    "comity coalition admit newcomer/card.toml --out next.toml",
    "comity coalition sign next.toml --home NEW_MEMBER_DIR",
    "comity coalition propose next.toml",
)
def admit(
    at: SigningOptions,
    card: Annotated[
        list[Path], declare_argument("CARD", "The public identity file (card.toml) of each new member.")
    ],
    disclose_records: Annotated[
        bool,
        declare_flag(
            "--disclose-records",
            "Admit the members to the coalition that `comity init` created, even though they can then read all"
            " of your internal records.",
        ),
    ] = False,
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that adds members to the coalition.

    Have the new member sign the draft first, and then propose it to the existing members. All of them must
    sign, or only a quorum if the coalition uses ballots. Running nodes apply the change without a restart.
    The new member then runs `comity coalition join` with a copy of any existing member's coalition.toml.

    A new member can access all of the coalition's records, including those from before it joined. The
    command therefore refuses the single-member coalition that `comity init` created.
    """
    from comity.node.cli.membership.draft_consequences import ALL_RECORDS_WARNING
    from comity.node.coalition.cards import check_card_addresses, read_card, require_distinct_members
    from comity.node.coalition.next_epoch_drafts import draft_next_epoch

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    cards = [read_card(path) for path in card]
    require_distinct_members(cards)
    current = signing.read_coalition_file()
    card_issues = check_card_addresses(cards, current.members)
    if len(current.members) == 1:
        # `comity init` names the internal coalition after its only member.
        if current.name == signing.read_config().member and not disclose_records:
            raise ConfigError(f"{ALL_RECORDS_WARNING}. To admit the partner anyway, add --disclose-records.")
        print_warnings([ALL_RECORDS_WARNING], strict=False)
    value = _write_next_epoch_draft(at, signing, out, partial(draft_next_epoch, cards=cards), force=force)
    value["warnings"] = [*card_issues, *value["warnings"]]

    def print_result(console: Console) -> None:
        print_draft_summary(console, signing, value)
        console.print(
            "The new member must sign the draft before you propose it, and counts toward the quorum as soon"
            " as it is admitted. See docs/coalition-reference.md#join-a-coalition-with-files."
        )

    print_output(value, at.as_json, print_result)


@register_command(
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
        declare_flag(
            "--ballots",
            "Enable ballots, so that future changes need only a quorum of members instead of all of them."
            " Requires at least four members.",
        ),
    ] = False,
    publisher: Annotated[
        list[str] | None,
        declare_option(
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
    from comity.attestation.bundles.engine_ids import compute_engine_id
    from comity.node.coalition.epoch_signing import decode_epoch
    from comity.node.coalition.name_warnings import require_members
    from comity.node.coalition.next_epoch_drafts import EpochChanges, draft_next_epoch

    require_unused_path(out, force=force)
    signing = at.load_signing_context()

    def build_draft(current: CoalitionFile, identity: SigningIdentity, now: int) -> CoalitionFile:
        has_latest_engine = current.epochs and decode_epoch(current.epochs[-1]).engines == (
            compute_engine_id(),
        )
        changes: EpochChanges = {
            "upgrade": not (has_latest_engine and (ballots or publisher)),
            "ballots": ballots,
        }
        if publisher:
            require_members("--publisher", publisher, list(current.current_members))
            changes["publishers"] = publisher
        return draft_next_epoch(current, identity, now, **changes)

    value = _write_next_epoch_draft(at, signing, out, build_draft, force=force)
    print_output(value, at.as_json, lambda out_: print_draft_summary(out_, signing, value))


@register_command(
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
        declare_option("KEY", "A key to remove, as a public key file or URI. Can be repeated."),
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
    from comity.node.coalition.next_epoch_drafts import draft_key_change, load_organization_keys
    from comity.node.node_dir.remembered_devices import (
        get_confirmed_device,
        load_remembered_devices,
        remember_device,
    )
    from comity.node.node_dir.signing_devices import SigningDevice

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    key_locations = [signing.resolve_key_location(name) for name in add or ()]
    added, signer = load_organization_keys(key_locations, signing.passphrase)
    dropped, _ = load_organization_keys(
        [signing.resolve_key_location(name) for name in drop or ()], signing.passphrase
    )
    devices = [location for location in key_locations if isinstance(location, SigningDevice)]
    for device in devices:
        device.check_can_sign()

    def build_draft(current: CoalitionFile, identity: SigningIdentity, now: int) -> CoalitionFile:
        voter = read_card(signing.home.card).node_key
        saved_devices = load_remembered_devices(signing.home)
        new_signer = signer
        remaining_keys = [
            key
            for key in current.get_member_keys(identity.member)
            if key in saved_devices and key not in dropped
        ]
        if new_signer is None and identity.signer.public_key in dropped and remaining_keys:
            new_signer = get_confirmed_device(signing.home, saved_devices[remaining_keys[0]])
        return draft_key_change(
            current, identity, now, add=added, drop=dropped, signer=new_signer, voter=voter
        )

    value = _write_next_epoch_draft(at, signing, out, build_draft, force=force, should_sign=False)
    for device in devices:
        remember_device(signing.home, device)

    def print_result(out_: Console) -> None:
        print_draft_summary(out_, signing, value)
        if dropped:
            out_.print(
                "Once the change takes effect, re-sign the records signed with the old key, and then"
                " restart the node:"
            )
            key_option = "" if devices else " --organization-key FILE"
            out_.print(f"  comity key renew --home {signing.home.quoted_path}{key_option}")
            out_.print(
                "If no one else had access to the old key, add --re-sign all. Otherwise, the command lists"
                " the records for you to review."
            )
            if signing.home.has_multiple_coalitions:
                out_.print(
                    "The node's other coalitions will keep using the old key until you replace it in each"
                    " of them."
                )

    print_output(value, at.as_json, print_result)


@register_command(
    app,
    "dismiss",
    "comity coalition dismiss clinic-south.example --out next.toml",
    "comity coalition propose next.toml --reason partner_silent",
)
def dismiss(
    at: SigningOptions,
    member: Annotated[str, declare_argument("MEMBER", "Domain of the member to remove.")],
    out: DraftFileOption = Path("next.toml"),
    force: ForceOption = False,
) -> None:
    """Draft a configuration version (epoch) that removes a member from the coalition.

    If the coalition uses ballots, the other members can remove a member without its agreement, and a member
    that does not respond counts as a no vote. Without ballots, the member that is being removed must also
    sign the draft. If it refuses to sign, replace the coalition by using `comity coalition create-successor`.
    """
    _draft_member_removal(at, member, out, force=force)


@register_command(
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
        declare_flag(
            "--immediately",
            "Stop participating immediately, without a new configuration version. The node must belong to"
            " at least one other coalition.",
        ),
    ] = False,
) -> None:
    """Leave a coalition by drafting a configuration version (epoch) that removes your organization.

    The other members sign the draft like any other change, and your node keeps participating until it takes
    effect. With --immediately, your node stops voting right away, and the other members treat it as
    unresponsive until they remove your organization. In both cases, your node retains its records.
    """
    if at_once:
        _leave_immediately(at)
        return
    _draft_member_removal(at, at.load_signing_context().read_config().member, out, force=force)


def _leave_immediately(at: CommonOptions) -> None:
    """Mark the coalition as left in the node directory, without drafting a new epoch.

    A running node picks up the marker file.

    Raises:
        `ConfigError`: if this is the node's only coalition.
    """
    from comity.node.coalition.memberships import list_memberships
    from comity.node.node_dir.private_files import write_file

    signing = at.load_signing_context()
    file = signing.read_coalition_file()
    if not any(
        membership.home != signing.home and membership.summary.part == "member"
        for membership in list_memberships(signing.home)
    ):
        raise ConfigError(
            f"Cannot leave {file.name} with --immediately, because it is this node's only coalition. To stop"
            " participating, stop the node."
        )
    write_file(signing.home.left_marker, b"")

    show_lines(
        {"name": file.name, "coalition": signing.read_coalition_id().hex(), "left": True},
        at.as_json,
        f"This node has left {file.name}. It retains its records but no longer votes in that coalition.",
        "Steps that read data owned by the coalition's other members will be refused, because the node can"
        " no longer request their consent.",
        "To rejoin, run:",
        f"  comity coalition join {quote_for_shell(signing.home.coalition)}",
    )


def _draft_member_removal(at: SigningOptions, member: str, out: Path, *, force: bool) -> None:
    from comity.node.coalition.epoch_signing import decode_epoch
    from comity.node.coalition.next_epoch_drafts import draft_next_epoch

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    value = _write_next_epoch_draft(at, signing, out, partial(draft_next_epoch, without=member), force=force)
    by_ballot = bool(decode_epoch(signing.read_coalition_file().epochs[-1]).ballot_keys)

    def print_result(out_: Console) -> None:
        print_draft_summary(out_, signing, value)
        if not by_ballot and member != signing.read_config().member:
            out_.print(
                f"This coalition does not use ballots, so {member} must sign its own dismissal.",
                "If it won't sign, the remaining members can continue in a successor coalition:",
                f"  comity coalition create-successor {quote_for_shell(signing.home.coalition)} --card CARD --card CARD"
                " --home NEW_DIR",
            )

    print_output(value, at.as_json, print_result)


@register_command(
    app,
    "create-successor",
    "comity coalition create-successor OLD_DIR/coalition.toml --card north/card.toml --card south/card.toml"
    " --home north",
    "comity coalition sign coalition.toml --home OTHER_DIR",
)
def succeed(
    at: SigningOptions,
    old: Annotated[Path, declare_argument("FILE", "The old coalition's coalition file.")],
    card: Annotated[
        list[Path],
        declare_option(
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
    from comity.node.coalition.cards import check_card_addresses, read_card, require_distinct_members
    from comity.node.coalition.coalition_file import read_coalition_file, write_coalition_file
    from comity.node.coalition.epoch_signing import draft_genesis, sign_draft
    from comity.node.coalition.epoch_view import (
        get_epoch_policies,
        get_epoch_taxonomy,
        summarize_coalition_status,
    )
    from comity.node.coalition.governance_files import NamedPolicy
    from comity.node.signing.context import now

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    cards = [read_card(path) for path in card]
    require_distinct_members(cards)
    predecessor = read_coalition_file(old)
    with prefix_errors_with_path(old):
        summarize_coalition_status(predecessor)
        classes = get_epoch_taxonomy(predecessor, predecessor.epochs[-1]) if predecessor.epochs else None
    if classes is None:
        raise ConfigError(
            f"{old}: Cannot create a successor, because this coalition was never established or the file is"
            " missing its taxonomy."
        )
    newest = predecessor.epochs[-1]
    policies = [NamedPolicy(name, body) for name, body in get_epoch_policies(predecessor, newest).items()]
    identity = signing.load_organization_identity(at.organization_key, None)
    file = draft_genesis(predecessor.name, cards, classes, policies, identity, now(), founded_from=newest.id)
    file = sign_draft(file, identity, read_card(signing.home.card), now())
    value = summarize_coalition_status(file) | {
        "file": str(out),
        "founded_from": newest.id.hex(),
        "warnings": check_card_addresses(cards),
    }
    write_coalition_file(out, file, replace=force)
    print_output(value, at.as_json, lambda out_: print_draft_summary(out_, signing, value))

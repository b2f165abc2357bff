"""Backup and restore of a node, and the replacement of lost and stolen keys."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from comity.node.cli.output.progress import work
from comity.node.cli.output.terminal import (
    NEGATIVE,
    ForceOption,
    Here,
    HomeOption,
    JsonOption,
    NodeDaysOption,
    OrganizationKeyOption,
    PassphraseOption,
    Signer,
    argument,
    command,
    console,
    counted,
    flag,
    hand_of,
    new_app,
    option,
    short,
    show,
    when,
)
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console

    from comity.node.maintenance.renewal import Renewed
    from comity.node.maintenance.restores import AfterRestore
    from comity.node.signing.hand import Hand

nodes = new_app()
keys = new_app()

NODE: Final = "node"
ORGANIZATION: Final = "organization"
MIB: Final = 1_048_576

NewOption = Annotated[
    Path | None,
    option(
        "FILE",
        "The new public key of the same person or agent (`comity key new`). It gets the same credentials.",
        "--new",
    ),
]
WhoseArgument = Annotated[
    str,
    argument(
        "WHOSE",
        "The key: `node` for this home's node; otherwise the holder as `comity credential list` shows it, "
        "or the file of the public key.",
    ),
]


@command(
    nodes,
    "backup",
    "comity node backup comity-2026-01-31.backup",
    "comity node backup --force /backups/comity.backup",
)
def backup(
    at: Here, file: Annotated[Path, argument("FILE", "The backup file to write.")], force: ForceOption = False
) -> None:
    """Write a backup of a node into one file: settings, coalition and store. The node may keep running.

    The backup has no key that signs: keep a copy of the organization's key elsewhere. Anybody who has the backup can
    read the node's data and connect in its place, so protect it as you protect the node. `comity node restore` makes
    a node from it.
    """
    from comity.node.maintenance.backup import write_backup

    hand = at.hand()
    hand.require_made()
    with work("making a backup", as_json=at.as_json) as shown:
        made = write_backup(hand.home, file, force=force, told=shown.told)
    size = file.stat().st_size
    value = {
        "file": str(file),
        "bytes": size,
        "node": made.node,
        "made": made.made,
        "files": sorted(made.files),
    }

    def say(out: Console) -> None:
        out.print(f"Wrote {file}: {made.node} as of {when(made.made)}, {size / MIB:.1f} MiB.")
        out.print(
            "The backup has no key that signs. To restore a node from it, you also need the organization's key:"
        )
        out.print(f"  comity node restore {file} HOME --organization-key FILE")

    show(value, at.as_json, say)


@command(
    nodes,
    "restore",
    "comity node restore comity.backup HOME --organization-key /media/stick/organization.pem",
    "comity node restore --confirm --home HOME",
)
def restore(
    file: Annotated[Path | None, argument("FILE", "The backup file.")] = None,
    place: Annotated[
        Path | None, argument("HOME", "The home folder to make. Default: COMITY_HOME, or else ~/.comity.")
    ] = None,
    days: NodeDaysOption = 365,
    organization_key: OrganizationKeyOption = None,
    passphrase_file: PassphraseOption = None,
    confirm: Annotated[
        bool,
        flag(
            "--confirm", "List the lists and credentials that wait after a restore, and let them count again."
        ),
    ] = False,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a node's home from a backup. The node gets a new key, which the organization's key certifies.

    The old node must not run any more. The new key keeps the new node from contradicting what the old one signed
    after the backup. The new node gets its missing records back from other members by itself.

    The backup lacks later withdrawals and revocations. So lists, and credentials of people and agents, wait until you
    renew them, or confirm them with --confirm.
    """
    if confirm and file is not None:
        raise ConfigError(
            "--confirm takes no backup file: restore first, and look at what waits. Then run"
            " `comity node restore --confirm --home HOME`"
        )
    if place is not None and home is not None:
        raise ConfigError("the home is named twice: give HOME or --home")
    hand = hand_of(place or home, passphrase_file)
    if confirm:
        _confirm(hand, as_json=as_json)
    elif file is None:
        raise ConfigError("name the backup file: comity node restore FILE HOME --organization-key FILE")
    else:
        _restore(hand, file, organization_key, days=days, as_json=as_json)


def _restore(hand: Hand, file: Path, organization_key: Path | None, *, days: int, as_json: bool) -> None:
    from comity.node.coalition.founding import epoch_of
    from comity.node.coalition.memberships import memberships
    from comity.node.home.restores import confirming
    from comity.node.home.tokens import make_tokens
    from comity.node.maintenance.backup import restoring, unpack_backup
    from comity.node.maintenance.renewal import renew
    from comity.node.maintenance.restores import after_restore, note_restore
    from comity.node.signing.hand import Hand

    if organization_key is None:
        raise ConfigError(
            "the organization's key certifies the new node, and no backup has it: name it with --organization-key FILE"
        )
    with work("restoring", as_json=as_json) as shown, restoring(hand.home) as made:
        said = unpack_backup(file, made, shown.told)
        make_tokens(made)
        renewed = renew(Hand(made, hand.passphrase), organization_key, days=days)
        note_restore(made, said.made)
        found = after_restore(made)
    value = {"home": str(hand.home.path), "node": said.node, "made": said.made} | _renewed_value(renewed)
    value |= asdict(found)
    has_ballots = all(epoch_of(each.file.epochs[-1]).ballot_keys for each in memberships(hand.home))

    def say(out: Console) -> None:
        out.print(f"Made {hand.home.path}: {said.node} as of {when(said.made)}, with a new key.")
        _say_renewed(out, hand, renewed)
        _say_after_restore(out, hand, found)
        out.print("Make sure that the old node cannot start again.")
        if not has_ballots:
            out.print(
                "If the organization signed a draft of an epoch since the backup, do not sign another successor of the "
                "same epoch."
            )
        out.print("Then:")
        out.print(f"  comity node doctor --home {hand.home.word}")
        out.print(f"  comity node start --home {hand.home.word}")
        out.print("Make the undone changes again. Then let the other lists and credentials count:")
        out.print(f"  {confirming(hand.home)}")

    show(value, as_json, say)


def _confirm(hand: Hand, *, as_json: bool) -> None:
    from comity.node.maintenance.restores import after_restore, confirm

    hand.require_made()
    found = after_restore(hand.home)
    if not as_json:
        _say_after_restore(console(), hand, found)
        asks = bool(found.lists or found.credentials) and sys.stdin.isatty()
        if asks and not typer.confirm("Is each list up to date, and may each credential count again?"):
            raise typer.Exit(NEGATIVE)
    is_new = confirm(hand.home)
    said = (
        "Confirmed: the lists and credentials that waited count again."
        if is_new
        else "Nothing waits for a confirmation in this home."
    )
    value = {"home": str(hand.home.path), "confirmed": is_new} | asdict(found)
    show(value, as_json, lambda out: out.print(said))


def _say_after_restore(out: Console, hand: Hand, found: AfterRestore) -> None:
    from comity.node.maintenance.restores import revoking
    from comity.protocol.spelling import assets_as_written

    for sentence in found.undone:
        out.print(sentence)
    if found.lists:
        out.print("These lists may be out of date. Each waits until it is made again or confirmed:")
    for asset in found.lists:
        out.print(f"  {assets_as_written(asset)}")
    if found.credentials:
        out.print(
            "These credentials may have been revoked or suspended. Each waits until it is renewed or confirmed:"
        )
    for each in found.credentials:
        out.print(f"  {short(each.credential)} of {each.subject} in {each.coalition}")
    if found.taken_back:
        out.print("These credentials stay revoked or suspended at this node. Put that on record again:")
    for each in found.taken_back:
        out.print(f"  {each.subject}, {each.state}: {revoking(hand.home, each)}")


@command(keys, "renew", "comity key renew --organization-key FILE")
def renew_keys(
    at: Signer,
    again: Annotated[
        list[str] | None,
        option(
            "ID",
            "A record that a dropped key of the organization signed, to sign again with the present key. "
            "May be repeated. `all` signs every such record; use it only if nobody else had the dropped "
            "key.",
            "--again",
        ),
    ] = None,
    days: NodeDaysOption = 365,
) -> None:
    """Give this home's node a new key, and sign again what became void when an epoch dropped a key.

    The node uses its old key until you restart it. Run this command from time to time, and after an epoch that
    dropped a key of the organization. The records that the dropped key signed are listed. They are signed again only
    if you name them with --again, because a thief may have signed some of them. With --again, the node keeps its key
    if that is certified.
    """
    _renew(at, days=days, again=again or ())


@command(
    keys,
    "lost",
    "comity key lost officer/7f3a --new officer.pub.json",
    "comity key lost node --organization-key FILE",
)
def lost(at: Signer, whose: WhoseArgument, new: NewOption = None, days: NodeDaysOption = 365) -> None:
    """Replace a lost key that nobody else has: revoke what certifies it, and give a new key the same authority.

    `node` gives the node a new key; the node does not have to run. Records that the old key signed stay valid.
    """
    if whose == NODE:
        _renew(at, days=days)
        return
    _replace(at, whose, new, reason="key_lost", since=0)


@command(
    keys,
    "stolen",
    "comity key stolen agent/a1 --since 2026-01-31",
    "comity key stolen node --organization-key FILE",
)
def stolen(
    at: Signer,
    whose: WhoseArgument,
    new: NewOption = None,
    since: Annotated[
        str,
        option(
            "TIME",
            "The time since when others may have had the key, in UTC: 2026-01-31, or 2026-01-31T18:00:00.",
        ),
    ] = "",
    days: NodeDaysOption = 365,
) -> None:
    """Replace a stolen key: revoke at once what certifies it, and mark what was made under it.

    With --new, a new key gets the same authority. For `node` the node has to run: it tells the others its new keys,
    and the old ones are revoked when you restart it.
    """
    doubted = _doubted(since)
    if whose == NODE:
        _renew(at, days=days, since=doubted)
        return
    _replace(at, whose, new, reason="key_stolen", since=doubted)


def _doubted(since: str) -> int:
    """Return the time from which signatures of a key are in doubt, in seconds since 1970.

    Raises:
        ConfigError: it is not a time, or in the future. Signatures of the thief before that time would count.
    """
    from comity.node.cli.output.listing import seconds_of
    from comity.node.signing.hand import now

    doubted = seconds_of("--since", since)
    if doubted > now():
        raise ConfigError(f"--since {when(doubted)} is in the future: it is {when(now())} (UTC)")
    return doubted


def _renew(at: Signer, *, days: int, since: int | None = None, again: Sequence[str] = ()) -> None:
    from comity.node.maintenance.renewal import Taken, renew

    hand = at.hand()
    taken = Taken(since) if since is not None else None
    renewed = renew(hand, at.organization_key, days=days, again=again, taken=taken)

    def say(out: Console) -> None:
        has = "has a new key" if renewed.new_key else "keeps its key"
        out.print(f"The node of {hand.home.path} {has}.")
        _say_renewed(out, hand, renewed)
        if not renewed.new_key:
            return
        if renewed.running:
            out.print("Restart the node now (systemctl restart comity-node): until then it uses the old key.")
        else:
            out.print(f"The node uses it from its next start: comity node start --home {hand.home.word}")

    show(_renewed_value(renewed), at.as_json, say)


def _renewed_value(renewed: Renewed) -> dict[str, Any]:
    return {
        "new_key": renewed.new_key,
        "certificate": renewed.certificate.id.hex(),
        "again": [{"kind": r.header.kind, "record": r.id.hex()} for r in renewed.again],
        "void": [
            {"kind": r.header.kind, "name": r.header.name, "at": r.header.at, "record": r.id.hex()}
            for r in renewed.void
        ],
        "revocations": [record.id.hex() for record in renewed.revocations],
        "running": renewed.running,
        "delegated_anew": list(renewed.delegated_anew),
        "automation": renewed.automation,
        "unknown_to_others": renewed.unknown,
    }


def _say_renewed(out: Console, hand: Hand, renewed: Renewed) -> None:
    for record in renewed.again:
        what = record.header.kind.replace("_", " ")
        out.print(f"  signed again: the {what} {record.header.name} {short(record.id.hex())}")
    for record in renewed.void:
        what = record.header.kind.replace("_", " ")
        out.print(
            f"  void, because the key of its signer was dropped: the {what} {record.header.name} "
            f"{short(record.id.hex())} of {when(record.header.at)}"
        )
    if renewed.void:
        out.print(
            f"  Sign your own ones again: comity key renew --home {hand.home.word} --organization-key FILE --again "
            "ID"
        )
    if renewed.revocations:
        out.print(
            "  revoked as soon as the node starts, because they certify the old key:"
            f" {counted(len(renewed.revocations), 'record')}"
        )
    for subject in renewed.delegated_anew:
        out.print(f"  {subject} had a credential under one of these: its delegator has to issue it again")
    if renewed.unknown:
        out.print(
            "  the key of the node's connections is new, too, and nobody knows it yet: one other member has to join "
            "with"
        )
        out.print(f"  {hand.home.coalition} (comity coalition join FILE)")
    if renewed.automation:
        out.print(
            f'  {hand.home.config} names the old credential: write automation = "{renewed.automation}" there, and '
            "restart the node"
        )


def _replace(at: Signer, whose: str, new: Path | None, *, reason: str, since: int) -> None:
    from comity.node.maintenance.lost_keys import replace_key
    from comity.node.signing.counterparts import hands_of
    from comity.node.signing.hand import credential_body

    if whose == ORGANIZATION:
        raise ConfigError(
            "the key of an organization changes only with an epoch, which other members sign, too: see comity "
            "coalition rekey --help"
        )
    hand = at.hand()
    # Check this before anything is signed: without a node, no member would learn of the records.
    hands_of(hand)[0].operator().status()
    found = replace_key(hand, whose, new, at.organization_key, reason=reason, since=since)
    for record in (*(back for _, back in found.revoked), *found.issued):
        hand.deliver(record, None)
    value = {
        "revoked": [{"credential": r.id.hex(), "revocation": back.id.hex()} for r, back in found.revoked],
        "issued": [record.id.hex() for record in found.issued],
        "to_delegate": list(found.to_delegate),
    }

    def say(out: Console) -> None:
        for record, back in found.revoked:
            subject = credential_body(record).subject
            out.print(f"Revoked: {short(record.id.hex())} of {subject}, by {short(back.id.hex())}")
        for record in found.issued:
            body = credential_body(record)
            out.print(
                f"Issued to the new key: {record.id.hex()} for {body.subject}, until {when(body.not_after)}"
            )
        for subject in found.to_delegate:
            out.print(
                f"{subject} had delegated to the old key, and has to delegate again: comity credential issue --under"
            )
        if not found.issued and new is None:
            out.print(
                "Nobody has this authority now. To give it to a new key: comity credential issue --public FILE"
            )
        out.print("To see whether the revocation is effective: comity credential revocations")

    show(value, at.as_json, say)

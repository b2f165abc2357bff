"""`comity node backup`, `restore` and `restore --confirm`: their options, the order of a restore, and the advice."""

from __future__ import annotations

import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from comity.node.cli.authority.key import renewed_value, say_renewed
from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.errors import require_yes
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    HomeOption,
    JsonOption,
    NewHomeArgument,
    NodeDaysOption,
    OrganizationKeyOption,
    PassphraseOption,
    argument,
    flag,
    hand_of,
)
from comity.node.cli.terminal.output import Console, show, show_lines
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import short, when
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError
from comity.protocol.writing.spelling import AssetName, assets_as_written

if TYPE_CHECKING:
    from comity.node.maintenance.restores import AfterRestore
    from comity.node.signing.hand import Hand

app = new_app()

MIB: Final = 1_048_576


@command(
    app,
    "backup",
    "comity node backup comity-2026-01-31.backup",
    "comity node backup --force /backups/comity.backup",
)
def backup(
    at: CommonOptions,
    file: Annotated[Path, argument("FILE", "The backup file to write.")],
    force: ForceOption = False,
    new_secret: Annotated[
        bool, flag("--new-secret", "Seal new versions under a new secret. The old secrets stay.")
    ] = False,
) -> None:
    """Write a backup of a node into one file: settings, coalition and store. The node may keep running.

    The backup has no signing key: keep a copy of the organization's key elsewhere. Anybody who has the backup can
    read the node's data, open your sealed files and connect in its place, so protect it as you protect the node.
    `comity node restore` makes a node from it. The first backup makes the secret for sealed assets.
    """
    from comity.node.maintenance.backup import write_backup

    hand = at.hand()
    hand.require_made()
    with work("making a backup", as_json=at.as_json) as shown:
        manifest = write_backup(hand.home, file, force=force, new_secret=new_secret, told=shown.told)
    size = file.stat().st_size
    value = {
        "file": str(file),
        "bytes": size,
        "node": manifest.node,
        "made": manifest.made,
        "files": sorted(manifest.files),
    }

    show_lines(
        value,
        at.as_json,
        f"Wrote {file}: {manifest.node} as of {when(manifest.made)}, {size / MIB:.1f} MiB.",
        "The backup has no key that signs. To restore a node from it, you also need the organization's key:",
        f"  comity node restore {file} HOME --organization-key FILE",
    )


@command(
    app,
    "restore",
    "comity node restore comity.backup HOME --organization-key /media/stick/organization.pem",
    "comity node restore --confirm --home HOME",
)
def restore(
    file: Annotated[Path | None, argument("FILE", "The backup file.")] = None,
    place: NewHomeArgument = None,
    days: NodeDaysOption = 365,
    organization_key: OrganizationKeyOption = None,
    passphrase_file: PassphraseOption = None,
    confirm: Annotated[
        bool,
        flag(
            "--confirm", "Show the lists, credentials and shares that wait after a restore, and confirm them."
        ),
    ] = False,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a node directory from a backup. The node gets a new key, which the organization's key certifies.

    The old node must not run any more. The new key keeps the new node from contradicting what the old one signed
    after the backup. The new node gets its missing records back from other members by itself.

    The backup lacks later withdrawals and revocations. So lists, and credentials of people and agents, wait until you
    renew them, or confirm them with --confirm. Shares wait for --confirm. Only at a terminal does it ask first.
    """
    if confirm and file is not None:
        raise ConfigError(
            "--confirm takes no backup file: restore first, and look at what waits. Then run"
            " `comity node restore --confirm --home HOME`"
        )
    if place is not None and home is not None:
        raise ConfigError("the node directory is named twice: give HOME or --home")
    hand = hand_of(place or home, passphrase_file)
    if confirm:
        _confirm(hand, as_json=as_json)
    elif file is None:
        raise ConfigError("name the backup file: comity node restore FILE HOME --organization-key FILE")
    else:
        _restore(hand, file, organization_key, days=days, as_json=as_json)


def _restore(hand: Hand, file: Path, organization_key: str | None, *, days: int, as_json: bool) -> None:
    from comity.node.coalition.founding import epoch_of
    from comity.node.coalition.memberships import memberships
    from comity.node.home.remembered_devices import remember
    from comity.node.home.restore_note import confirm_command
    from comity.node.home.signing_devices import Device
    from comity.node.home.tokens import make_tokens
    from comity.node.maintenance.backup import restoring, unpack_backup
    from comity.node.maintenance.key_renewal import renew
    from comity.node.maintenance.restores import after_restore, note_restore
    from comity.node.signing.hand import Hand

    if not organization_key:
        raise ConfigError(
            "the organization's key certifies the new node, and no backup has it: name it with --organization-key FILE"
        )
    key = hand.place(organization_key)
    if isinstance(key, Device):
        key.check()
    with work("restoring", as_json=as_json) as shown, restoring(hand.home) as new_home:
        manifest = unpack_backup(file, new_home, shown.told)
        make_tokens(new_home)
        renewed = renew(Hand(new_home, hand.passphrase), key, days=days)
        if isinstance(key, Device):
            remember(new_home, key, hand.home)
        note_restore(new_home, manifest.made)
        aftermath = after_restore(new_home)
    value = {"home": str(hand.home.path), "node": manifest.node, "made": manifest.made} | renewed_value(
        renewed
    )
    value |= asdict(aftermath)
    has_ballots = all(epoch_of(entry.file.epochs[-1]).ballot_keys for entry in memberships(hand.home))

    def say(out: Console) -> None:
        out.print(f"Made {hand.home.path}: {manifest.node} as of {when(manifest.made)}, with a new key.")
        say_renewed(out, hand, renewed)
        _say_after_restore(out, hand, aftermath)
        out.print("Make sure that the old node cannot start again.")
        if not has_ballots:
            out.print(
                "If the organization signed a coalition draft since the backup, do not sign another draft of the same"
                " configuration version."
            )
        out.print("Then:")
        out.print(f"  comity node doctor --home {hand.home.word}")
        out.print(f"  comity node start --home {hand.home.word}")
        out.print(
            "Make the undone changes again. Then confirm the lists, credentials, shares, copies and keys that wait:"
        )
        out.print(f"  {confirm_command(hand.home)}")

    show(value, as_json, say)


def _confirm(hand: Hand, *, as_json: bool) -> None:
    from comity.node.maintenance.restores import after_restore, confirm

    hand.require_made()
    aftermath = after_restore(hand.home)
    if not as_json:
        _say_after_restore(Console(), hand, aftermath)
        if (aftermath.lists or aftermath.credentials) and sys.stdin.isatty():
            require_yes("Is each list up to date, and may each credential count again?")
        if aftermath.shares and sys.stdin.isatty():
            require_yes("May each of these partners fetch these assets again?")
    is_new = confirm(hand.home)
    line = "Nothing waits for a confirmation in this node directory."
    if is_new and (aftermath.lists or aftermath.credentials):
        line = "Confirmed: the lists and credentials that waited count again."
    elif is_new:
        line = "Confirmed. No list or credential was waiting."
    if is_new:
        line += " The listed shares go on." if aftermath.shares else ""
        line += " Partners get copies and keys under the present rules."
    value = {"home": str(hand.home.path), "confirmed": is_new} | asdict(aftermath)
    show_lines(value, as_json, line)


def _say_after_restore(out: Console, hand: Hand, aftermath: AfterRestore) -> None:
    from comity.node.maintenance.restores import revocation_command

    for sentence in aftermath.undone:
        out.print(sentence)
    if aftermath.lists:
        out.print("These lists may be out of date. Each waits until it is made again or confirmed:")
    for asset in aftermath.lists:
        out.print(f"  {assets_as_written(asset)}")
    if aftermath.credentials:
        out.print(
            "These credentials may have been revoked or suspended. Each waits to be issued again or confirmed:"
        )
    for credential in aftermath.credentials:
        out.print(f"  {short(credential.credential)} of {credential.subject} in {credential.coalition}")
    if aftermath.shares:
        out.print(
            "These shares are as in the backup, and may have been stopped since. Each waits for the confirmation:"
        )
    for share in aftermath.shares:
        name = AssetName.of_id(share.asset).written_path
        stop = f"comity share {word(name)} --stop --home {hand.home.word}"
        out.print(f"  {name} with {', '.join(share.to)}. To stop it while the node runs: {stop}")
    if aftermath.taken_back:
        out.print("These credentials stay revoked or suspended at this node. Put that on record again:")
    for credential in aftermath.taken_back:
        out.print(f"  {credential.subject}, {credential.state}: {revocation_command(hand.home, credential)}")

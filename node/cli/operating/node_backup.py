"""The `comity node backup` and `comity node restore` commands, including `restore --confirm`.

This module defines their options, runs the stages of a restore in order, and prints the follow-up instructions.
"""

from __future__ import annotations

import sys
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

from comity.node.cli.authority.key import convert_key_renewal_to_json, print_key_renewal
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import require_confirmation
from comity.node.cli.terminal.formatting import format_time, shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    HomeOption,
    JsonOption,
    NewHomeArgument,
    NodeDaysOption,
    OrganizationKeyOption,
    PassphraseOption,
    declare_argument,
    declare_flag,
    load_signing_context,
)
from comity.node.cli.terminal.output import Console, print_output, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.messages.escaping import quote_for_shell
from comity.node.messages.version_states import GENERATION_JUMP_MESSAGE
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names

if TYPE_CHECKING:
    from comity.node.maintenance.restores import RestoreReport
    from comity.node.signing.context import SigningContext

app = create_command_group()

MIB: Final = 1_048_576


@register_command(
    app,
    "backup",
    "comity node backup comity-2026-01-31.backup",
    "comity node backup --force /backups/comity.backup",
)
def backup(
    at: CommonOptions,
    file: Annotated[Path, declare_argument("FILE", "Path of the backup file to write.")],
    force: ForceOption = False,
    new_secret: Annotated[
        bool,
        declare_flag(
            "--new-secret",
            "Generate a new secret for sealing future asset versions. Existing secrets are retained.",
        ),
    ] = False,
) -> None:
    """Back up a node's settings, coalition files, and store to a single file.

    You can create a backup while the node is running, and restore it with `comity node restore`. The first
    backup also generates the secret used to encrypt sealed assets.

    The backup does not include signing keys, so store a copy of the organization key separately. Anyone who
    has the backup can read the node's data, decrypt your sealed files, and connect as your node, so protect
    it as carefully as the node itself.
    """
    from comity.node.maintenance.backup import write_backup

    signing = at.load_signing_context()
    signing.require_node_directory()
    with show_progress("creating a backup", as_json=at.as_json) as progress:
        manifest = write_backup(
            signing.home, file, force=force, new_secret=new_secret, on_progress=progress.update
        )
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
        f"Wrote {file}, a backup of {manifest.node} as of {format_time(manifest.made)} ({size / MIB:.1f} MiB).",
        "The backup does not include signing keys. To restore it, you will also need the organization key:",
        f"  comity node restore {file} NODE_DIR --organization-key FILE",
    )


@register_command(
    app,
    "restore",
    "comity node restore comity.backup NODE_DIR --organization-key /media/stick/organization.pem",
    "comity node restore --confirm --home NODE_DIR",
)
def restore(
    file: Annotated[Path | None, declare_argument("FILE", "The backup file to restore.")] = None,
    place: NewHomeArgument = None,
    days: NodeDaysOption = 365,
    organization_key: OrganizationKeyOption = None,
    passphrase_file: PassphraseOption = None,
    confirm: Annotated[
        bool,
        declare_flag(
            "--confirm",
            "After a restore, show the credentials, row filter lists, and shared assets that the node"
            " paused as a precaution, and reactivate them.",
        ),
    ] = False,
    home: HomeOption = None,
    as_json: JsonOption = False,
) -> None:
    """Restore a node from a backup into a new node directory.

    Make sure that the old node is no longer running. The restored node does not know what the old node signed
    after the backup was taken. To avoid signing conflicting records with the same key, it uses a new node
    key, which the organization key certifies. The restored node automatically fetches missing records from
    other members.

    A backup does not include consent withdrawals or revocations that happened after it was taken. As a
    precaution, the restored node pauses the credentials of people and agents, the lists of people that row
    filters use, and the sharing of assets with partners.

    To reactivate everything that a restore paused, run `comity node restore --confirm`. It asks for
    confirmation in an interactive terminal, but not in a script. You can also reactivate a single credential
    by reissuing it, or a single row filter list by materializing it again.
    """
    if confirm and file is not None:
        raise ConfigError(
            "--confirm cannot be combined with a backup file. Restore the backup first, review the items on"
            " hold, and then run:",
            command="comity node restore --confirm --home NODE_DIR",
        )
    if place is not None and home is not None:
        raise ConfigError(
            "The node directory was specified twice. Use either the NODE_DIR argument or --home."
        )
    signing = load_signing_context(place or home, passphrase_file)
    if confirm:
        _confirm_restore(signing, as_json=as_json)
    elif file is None:
        raise ConfigError(
            "Specify the backup file to restore:",
            command="comity node restore FILE NODE_DIR --organization-key FILE",
        )
    else:
        _restore_from_backup(signing, file, organization_key, days=days, as_json=as_json)


def _restore_from_backup(
    signing: SigningContext, file: Path, organization_key: str | None, *, days: int, as_json: bool
) -> None:
    from comity.node.coalition.epoch_signing import decode_epoch
    from comity.node.coalition.memberships import list_memberships
    from comity.node.maintenance.backup import stage_restore, unpack_backup
    from comity.node.maintenance.key_renewal import renew_node_keys
    from comity.node.maintenance.restores import build_restore_report, record_restore
    from comity.node.node_dir.remembered_devices import remember_device
    from comity.node.node_dir.restore_history import format_confirm_command
    from comity.node.node_dir.signing_devices import SigningDevice
    from comity.node.node_dir.tokens import create_missing_tokens
    from comity.node.signing.context import SigningContext

    if not organization_key:
        raise ConfigError(
            "The organization key is required to certify the restored node, and backups do not include it."
            " Specify it with --organization-key FILE."
        )
    key = signing.resolve_key_location(organization_key)
    if isinstance(key, SigningDevice):
        key.check_can_sign()
    with show_progress("restoring", as_json=as_json) as progress, stage_restore(signing.home) as new_home:
        manifest = unpack_backup(file, new_home, progress.update)
        create_missing_tokens(new_home)
        renewed = renew_node_keys(SigningContext(new_home, signing.passphrase), key, days=days)
        if isinstance(key, SigningDevice):
            remember_device(new_home, key, signing.home)
        record_restore(new_home, manifest.made)
        restore_state = build_restore_report(new_home)
    value = {
        "home": str(signing.home.path),
        "node": manifest.node,
        "made": manifest.made,
    } | convert_key_renewal_to_json(renewed)
    value |= asdict(restore_state)
    shared = [entry.file for entry in list_memberships(signing.home) if len(entry.file.current_members) > 1]
    has_ballots = all(decode_epoch(file.epochs[-1]).ballot_keys for file in shared)

    def print_result(out: Console) -> None:
        out.print(
            f"Restored {manifest.node} to {signing.home.path} as of {format_time(manifest.made)}, with a new node key."
        )
        print_key_renewal(out, signing, renewed)
        _print_paused_items(out, signing, restore_state)
        out.print(f"New asset versions will have ten-digit numbers. {GENERATION_JUMP_MESSAGE}")
        out.print("Make sure that the old node cannot start again.")
        if not has_ballots:
            out.print(
                "If your organization signed a coalition draft after the backup was created, do not sign a"
                " different draft of the same configuration version (epoch)."
            )
        out.print("Then check and start the restored node:")
        out.print(f"  comity node doctor --home {signing.home.quoted_path}")
        out.print(f"  comity node start --home {signing.home.quoted_path}")
        out.print(
            "Reapply the changes made since the backup. Then confirm the lists, credentials, shares,"
            " copies, and keys that are on hold:"
        )
        out.print(f"  {format_confirm_command(signing.home)}")

    print_output(value, as_json, print_result)


def _confirm_restore(signing: SigningContext, *, as_json: bool) -> None:
    from comity.node.maintenance.restores import build_restore_report, confirm_restore

    signing.require_node_directory()
    restore_state = build_restore_report(signing.home)
    if not as_json:
        _print_paused_items(Console(), signing, restore_state)
        if restore_state.credentials and sys.stdin.isatty():
            require_confirmation("Should all of these credentials be reactivated?")
        if restore_state.shares and sys.stdin.isatty():
            require_confirmation("Allow these partners to fetch these assets again?")
    is_newly_confirmed = confirm_restore(signing.home)
    line = "Nothing in this node directory is waiting for confirmation."
    if is_newly_confirmed:
        line = "Confirmed."
        line += " The credentials that were on hold are active again." if restore_state.credentials else ""
        line += " The listed shares have resumed." if restore_state.shares else ""
        line += " Partners can receive copies and keys under the current rules."
    if restore_state.lists:
        line += " The listed row filter lists stay on hold until you record them again."
    value = {"home": str(signing.home.path), "confirmed": is_newly_confirmed} | asdict(restore_state)
    show_lines(value, as_json, line)


def _print_paused_items(out: Console, signing: SigningContext, restore_state: RestoreReport) -> None:
    from comity.node.maintenance.restores import format_revocation_command

    for message in restore_state.undone:
        out.print(message)
    if restore_state.lists:
        out.print(
            "These row filter lists may be out of date. Each is on hold until you materialize, adopt, or"
            " import it again:"
        )
    for asset in restore_state.lists:
        out.print(f"  {unescape_asset_names(asset)}")
    if restore_state.credentials:
        out.print(
            "These credentials may have been revoked or suspended since the backup. Each is on hold until"
            " you reissue or confirm it:"
        )
    for credential in restore_state.credentials:
        out.print(f"  {shorten_id(credential.credential)} for {credential.subject} in {credential.coalition}")
    if restore_state.shares:
        out.print(
            "These shares were restored from the backup but may have been stopped since then. They are on"
            " hold until you confirm them. If you stopped any partitions after the backup, stop them again:"
        )
    for share in restore_state.shares:
        name = AssetName.from_id(share.asset).unescaped_path
        stop = f"comity share {quote_for_shell(name)} --stop --home {signing.home.quoted_path}"
        out.print(
            f"  {name}, shared with {', '.join(share.to)}. To stop sharing, run this while the node is"
            " running:",
            f"    {stop}",
        )
    if restore_state.taken_back:
        out.print(
            "This node still treats these credentials as revoked or suspended. Run the following commands"
            " to record that again:"
        )
    for credential in restore_state.taken_back:
        out.print(
            f"  {credential.subject} ({credential.state}): {format_revocation_command(signing.home, credential)}"
        )

"""Implements `comity key new`, `show`, `renew`, `lost`, and `stolen`, which create, rotate, and replace keys."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time, shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    JsonOption,
    NodeDaysOption,
    PassphraseOption,
    SigningOptions,
    declare_argument,
    declare_flag,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, show_lines
from comity.node.cli.terminal.time_options import parse_time_option
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.maintenance.key_renewal import KeyRenewal
    from comity.node.signing.context import SigningContext

app = create_command_group("key", "Create keys for people and agents, and replace lost or stolen keys.")
NODE: Final = "node"
ORGANIZATION: Final = "organization"
NewOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "The person's or agent's new public key file, created by `comity key new`. The new key is issued"
        " the same credentials.",
        "--new",
    ),
]
KeyHolderArgument = Annotated[
    str,
    declare_argument(
        "SUBJECT",
        "The key to replace. Pass `node` for this node's key. For a person's or agent's key, pass the"
        " holder's name as shown by `comity credential list`, or the path to the public key file.",
    ),
]


@register_command(app, "new", "comity key new dpo.pem", "comity key new agent.pem --encrypt")
def key_new(
    file: Annotated[
        Path,
        declare_argument("FILE", "Path of the private key file to create. The file must not already exist."),
    ],
    encrypt: Annotated[bool, declare_flag("--encrypt", "Encrypt the key with a passphrase.")] = False,
    passphrase_file: PassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Create a key pair for a person or agent.

    The private key is written to FILE, and the public key to a second file in the same directory. Your
    organization uses the public key file to issue a credential. The private key stays with the person or
    agent and is never needed by anyone else, including nodes.
    """
    from comity.node.node_dir.keystore import create_key, get_public_key_path
    from comity.node.signing.context import make_passphrase_reader

    secret = make_passphrase_reader(passphrase_file)(file) if encrypt else None
    key = create_key(file, passphrase=secret)
    value = {
        "private": str(file),
        "public": str(get_public_key_path(file)),
        "key_id": key.key_id.hex(),
        "encrypted": encrypt,
    }

    show_lines(
        value,
        as_json,
        f"Private key: {file} (keep this file safe and do not share it)",
        f"Public key:  {get_public_key_path(file)}",
        "If this key is for a person or an agent, ask your organization to issue a credential for it:",
        f"  comity credential issue --subject operator/7f3a --kind person --public {get_public_key_path(file)} ...",
    )


@register_command(
    app,
    "show",
    "comity key show 'pkcs11:token=comity;object=organization?module-path=/usr/lib/vendor.so'",
    "comity key show 'command:/usr/local/bin/kms-sign?public-key=/etc/comity/organization.pub.pem' --remember",
)
def key_show(
    at: CommonOptions,
    key: Annotated[
        str,
        declare_argument(
            "KEY",
            "A key file, or a URI that starts with `pkcs11:` (hardware token) or `command:` (signing"
            " program).",
        ),
    ],
    remember: Annotated[
        bool,
        declare_flag(
            "--remember",
            "Check that the key's `pkcs11:` or `command:` URI works, and save the URI in the node directory"
            " so that later commands can find the key.",
        ),
    ] = False,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Show a key's signature algorithm, public key, and ID.

    With --json, the output can be saved and used as a public key file.

    An organization key (P-256 or Ed25519) can be stored in a hardware token or a key management service. To
    use a hardware token, pass a `pkcs11:` URI in the format defined by RFC 7512. The token's PIN is read from
    the file in the URI's `pin-source` attribute, from COMITY_PIN, or from a prompt.

    To sign with an external program, pass a URI that starts with `command:`. The program must sign its
    standard input and print the signature. The program is run without a shell. Each signing operation times
    out after 60 seconds, which you can change with COMITY_KEY_TIMEOUT_S.
    """
    from comity.node.coalition.next_epoch_drafts import load_organization_keys
    from comity.node.node_dir import remembered_devices
    from comity.node.node_dir.keystore import convert_public_key_to_dict

    signing = at.load_signing_context(passphrase_file)
    location = signing.resolve_key_location(key)
    if remember:
        signing.require_node_directory()
        if isinstance(location, Path):
            raise ConfigError("--remember requires a pkcs11: or command: URI, not a file path.")
        location.check_can_sign()
        remembered_devices.remember_device(signing.home, location)
    value = convert_public_key_to_dict(load_organization_keys([location], signing.passphrase)[0][0])
    lines = (
        f"Suite:      {value['suite']}",
        f"Public key: {value['public']}",
        f"Key ID:     {value['key_id']}",
    )
    note = [f"Saved the key's URI in {signing.home.path}."] if remember else []
    show_lines(value, at.as_json, *lines, *note)


@register_command(app, "renew", "comity key renew --organization-key FILE")
def renew_keys(
    at: SigningOptions,
    again: Annotated[
        list[str] | None,
        declare_option(
            "ID",
            "ID of a record to re-sign with the current organization key, because the key that originally"
            " signed it has been removed. Can be repeated. Pass `all` to re-sign every such record, but"
            " only if no one else had access to the removed key.",
            "--re-sign",
        ),
    ] = None,
    days: NodeDaysOption = 365,
) -> None:
    """Rotate the node's key, and re-sign records that were signed with a removed organization key.

    The node keeps using its old key until you restart it. Run this command periodically, and whenever a new
    configuration version (epoch) removes one of your organization keys from the coalition.

    The command lists the records that were signed with a removed organization key. Because an attacker may
    have signed some of them, it re-signs only the records that you select with --re-sign. When you use
    --re-sign, the node's own key is not rotated unless its certificate is no longer valid.

    A node stops signing if it detects that its disk was reverted to an earlier state. Rotating its key lets
    it sign again. As after a restore from a backup, the node then pauses the credentials of people and
    agents, as well as the lists of people that row filters use, until you run `comity node restore
    --confirm`.
    """
    _renew_node_key(at, days=days, again=again or ())


@register_command(
    app,
    "lost",
    "comity key lost officer/7f3a --new officer.pub.json",
    "comity key lost node --organization-key FILE",
)
def lost(
    at: SigningOptions, whose: KeyHolderArgument, new: NewOption = None, days: NodeDaysOption = 365
) -> None:
    """Replace a key that was lost but not compromised.

    The old key's credentials or certificates are revoked, and a new key is granted the same authority.
    Records signed with the old key remain valid. Pass `node` to replace the node's key, which does not
    require the node to be running.
    """
    if whose == NODE:
        _renew_node_key(at, days=days)
        return
    _replace_holder_key(at, whose, new, reason="key_lost", since=0)


@register_command(
    app,
    "stolen",
    "comity key stolen agent/a1 --since 2026-01-31",
    "comity key stolen node --organization-key FILE",
)
def stolen(
    at: SigningOptions,
    whose: KeyHolderArgument,
    new: NewOption = None,
    since: Annotated[
        str,
        declare_option(
            "TIME",
            "Earliest time (UTC) at which the key may have been compromised, such as 2026-01-31 or"
            " 2026-01-31T18:00:00. The time is shown in warnings and audit reports. Versions that were written"
            " before it are tainted too.",
        ),
    ] = "",
    days: NodeDaysOption = 365,
) -> None:
    """Replace a stolen key, revoking its authority and tainting the asset versions written with it.

    The key's credentials are revoked immediately. Use --new to grant the same authority to a new key.

    To replace the node's key, pass `node`. The node must be running so that it can announce its new keys to
    the other members. The old keys are revoked when you restart the node.
    """
    compromised_since = _parse_compromise_time(since)
    if whose == NODE:
        _renew_node_key(at, days=days, since=compromised_since)
        return
    _replace_holder_key(at, whose, new, reason="key_stolen", since=compromised_since)


def _parse_compromise_time(since: str) -> int:
    """Parse the `--since` time at which a key was compromised, and return it as a Unix timestamp.

    The time doesn't limit which versions are tainted. A future time is rejected, because warnings and audit reports
    would then imply that the key hasn't been compromised yet.
    """
    from comity.node.signing.context import now

    compromised_since = parse_time_option("--since", since)
    if compromised_since > now():
        raise ConfigError(
            f"--since {format_time(compromised_since)} is in the future."
            f" The current time is {format_time(now())} (UTC)."
        )
    return compromised_since


def _renew_node_key(
    at: SigningOptions, *, days: int, since: int | None = None, again: Sequence[str] = ()
) -> None:
    from comity.node.maintenance.key_renewal import KeyTheft, has_dropped_key, renew_node_keys
    from comity.node.node_dir.node_directory import ORGANIZATION_KEY
    from comity.node.node_dir.restore_history import describe_restore, format_confirm_command, read_restores

    signing = at.load_signing_context()
    theft = KeyTheft(since) if since is not None else None
    renewal = renew_node_keys(signing, at.organization_key, days=days, reissue_ids=again, theft=theft)

    def print_result(out: Console) -> None:
        action = "Created a new key" if renewal.new_key else "Kept the existing key"
        out.print(f"{action} for the node in {signing.home.path}.")
        print_key_renewal(out, signing, renewal)
        if has_dropped_key(signing.home):
            out.print(
                "The old organization key is no longer valid, but it is needed to restore earlier backups."
            )
            out.print(
                "Create a new backup, and then delete the old key:",
                f"  rm {quote_for_shell(signing.home.get_key_path(ORGANIZATION_KEY))}",
            )
        if not renewal.new_key:
            return
        if renewal.running:
            out.print(
                "The node is still using the old key. Restart it now:", "  systemctl restart comity-node"
            )
        else:
            out.print(
                "The node will use the new key the next time it starts:",
                f"  comity node start --home {signing.home.quoted_path}",
            )
        if renewal.is_disk_reverted:
            out.print(
                f"This key rotation is treated as a restore. {describe_restore(read_restores(signing.home)[-1])}"
            )
            out.print(
                "Row filter lists and credentials for people and agents are now on hold. Run `comity node"
                " doctor` to see which are affected."
            )
            out.print(
                "Reapply the lost changes, and then confirm the restore:",
                f"  {format_confirm_command(signing.home)}",
            )

    print_output(convert_key_renewal_to_json(renewal), at.as_json, print_result)


def convert_key_renewal_to_json(renewal: KeyRenewal) -> dict[str, Any]:
    return {
        "new_key": renewal.new_key,
        "certificate": renewal.certificate.id.hex(),
        "again": [{"kind": r.header.kind, "record": r.id.hex()} for r in renewal.reissued],
        "void": [
            {"kind": r.header.kind, "name": r.header.name, "at": r.header.at, "record": r.id.hex()}
            for r in renewal.void
        ],
        "revocations": [record.id.hex() for record in renewal.revocations],
        "running": renewal.running,
        "delegated_anew": list(renewal.needs_redelegation),
        "automation": renewal.automation,
        "unknown_to_others": renewal.is_transport_key_unknown,
        "set_back": renewal.is_disk_reverted,
    }


def print_key_renewal(out: Console, signing: SigningContext, renewal: KeyRenewal) -> None:
    for record in renewal.reissued:
        what = record.header.kind.replace("_", " ")
        out.print(f"  Re-signed {what} {record.header.name} {shorten_id(record.id.hex())}")
    if any(record.header.kind == "credential" for record in renewal.reissued):
        out.print(
            "  The re-signed credentials have new IDs. Their holders must use them instead of their old"
            " credential files."
        )
    for record in renewal.void:
        what = record.header.kind.replace("_", " ")
        out.print(
            f"  No longer valid because its signing key was removed: {what} {record.header.name}"
            f" {shorten_id(record.id.hex())}, signed {format_time(record.header.at)}"
        )
    if renewal.void:
        key_option = "" if signing.home.devices.exists() else " --organization-key FILE"
        out.print(
            "  To re-sign a record that you recognize as yours, run:",
            f"    comity key renew --home {signing.home.quoted_path}{key_option} --re-sign ID",
        )
    if renewal.revocations:
        out.print(
            f"  {format_count(len(renewal.revocations), 'record')} certifying the old key will be revoked when"
            " the node starts."
        )
    for subject in renewal.needs_redelegation:
        out.print(
            f"  The credential for {subject} was delegated from one of these records, so its delegator must"
            " reissue it."
        )
    if renewal.is_transport_key_unknown:
        out.print(
            "  The node also has a new transport key, which the other members don't know yet. Send the"
            " following file to one of them, and ask them to run `comity coalition join FILE` with it:"
        )
        out.print(f"    {signing.home.coalition}")
    if renewal.automation:
        out.print(
            f"  {signing.home.config} still refers to the old credential. Set automation ="
            f' "{renewal.automation}" in that file, and restart the node.'
        )


def _replace_holder_key(at: SigningOptions, whose: str, new: Path | None, *, reason: str, since: int) -> None:
    from comity.node.maintenance.lost_keys import replace_key
    from comity.node.signing.context import decode_credential_body
    from comity.node.signing.counterparts import list_coalition_contexts

    if whose == ORGANIZATION:
        raise ConfigError(
            "Changing an organization key requires a new configuration version (epoch), which the other"
            " members must also sign. For instructions, run:",
            command="comity coalition rekey --help",
        )
    signing = at.load_signing_context()
    # Check that the node is running before signing anything. Without it, no member would receive the records.
    list_coalition_contexts(signing)[0].create_operator_client().get_status()
    change = replace_key(signing, whose, new, at.organization_key, reason=reason, since=since)
    for record in (*(revocation for _, revocation in change.revoked), *change.issued):
        signing.deliver(record, None)
    value = {
        "revoked": [
            {"credential": r.id.hex(), "revocation": revocation.id.hex()} for r, revocation in change.revoked
        ],
        "issued": [record.id.hex() for record in change.issued],
        "to_delegate": list(change.to_delegate),
    }

    def print_result(out: Console) -> None:
        for record, revocation in change.revoked:
            subject = decode_credential_body(record).subject
            out.print(
                f"Revoked credential {shorten_id(record.id.hex())} for {subject} (revocation"
                f" {shorten_id(revocation.id.hex())})"
            )
        for record in change.issued:
            body = decode_credential_body(record)
            out.print(
                f"Issued credential {record.id.hex()} to the new key for {body.subject}, valid until"
                f" {format_time(body.not_after)}"
            )
        for subject in change.to_delegate:
            out.print(
                f"{subject} had delegated to the old key and must delegate to the new key with:",
                "  comity credential issue --under",
            )
        if not change.issued and new is None:
            out.print(
                "No replacement credential was issued. To issue one for a new key, run:",
                "  comity credential issue --public FILE",
            )
        out.print("To check whether the revocation has taken effect, run:", "  comity credential revocations")

    print_output(value, at.as_json, print_result)

"""`comity key new`, `show`, `renew`, `lost` and `stolen`: make signing keys, renew a node's, and replace others."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import (
    CommonOptions,
    JsonOption,
    NodeDaysOption,
    PassphraseOption,
    SigningOptions,
    argument,
    flag,
    option,
)
from comity.node.cli.terminal.output import Console, show, show_lines
from comity.node.cli.terminal.time_options import seconds_of
from comity.node.cli.terminal.words import counted, short, when
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.maintenance.key_renewal import KeyRenewal
    from comity.node.signing.hand import Hand

app = new_app("key", "Make keys for people and agents, and replace lost or stolen ones.")
NODE: Final = "node"
ORGANIZATION: Final = "organization"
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
        "The key: `node` for this node; otherwise the holder as `comity credential list` shows it, or the file of the"
        " public key.",
    ),
]


@command(app, "new", "comity key new dpo.pem", "comity key new agent.pem --encrypt")
def key_new(
    file: Annotated[Path, argument("FILE", "The file for the private key. It must not exist yet.")],
    encrypt: Annotated[bool, flag("--encrypt", "Encrypt the key with a passphrase.")] = False,
    passphrase_file: PassphraseOption = None,
    as_json: JsonOption = False,
) -> None:
    """Make a key for a person or an agent: a private file, and beside it a public file.

    The organization issues a credential for the public file. The private file stays with the person or the agent;
    nobody else needs it, and no node does.
    """
    from comity.node.home.keystore import companion, create_key
    from comity.node.signing.hand import passphrase_from

    secret = passphrase_from(passphrase_file)(file) if encrypt else None
    key = create_key(file, passphrase=secret)
    value = {
        "private": str(file),
        "public": str(companion(file)),
        "key_id": key.key_id.hex(),
        "encrypted": encrypt,
    }

    show_lines(
        value,
        as_json,
        f"Private key: {file}. Keep it, and give it to nobody.",
        f"Public key:  {companion(file)}. Ask the organization to issue a credential for it:",
        f"  comity credential issue --subject operator/7f3a --kind person --public {companion(file)} ...",
    )


@command(
    app,
    "show",
    "comity key show 'pkcs11:token=comity;object=organization?module-path=/usr/lib/vendor.so'",
    "comity key show 'command:/usr/local/bin/kms-sign?public-key=/etc/comity/organization.pub.pem' --remember",
)
def key_show(
    at: CommonOptions,
    key: Annotated[str, argument("KEY", "A pkcs11: or command: address, or the file of a key.")],
    remember: Annotated[
        bool, flag("--remember", "Try the address, and let the node directory remember it for this key.")
    ] = False,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Print the suite, the public key and the id of a key. With --json, the output is a public key file.

    An organization's key can be in a token or a key service, for P-256 or Ed25519. A pkcs11: address follows RFC 7512.
    The PIN comes from its pin-source=FILE, from COMITY_PIN, or from the terminal. The program of a command: address
    runs without a shell, signs its standard input, and prints the signature. Each signature may take 60 seconds, or
    COMITY_KEY_TIMEOUT_S.
    """
    from comity.node.coalition.next_epoch_drafts import read_keys
    from comity.node.home import remembered_devices
    from comity.node.home.keystore import public_value

    hand = at.hand(passphrase_file)
    place = hand.place(key)
    if remember:
        hand.require_made()
        if isinstance(place, Path):
            raise ConfigError("--remember takes a pkcs11: or command: address, not a file")
        place.check()
        remembered_devices.remember(hand.home, place)
    value = public_value(read_keys([place], hand.passphrase)[0][0])
    lines = (
        f"Suite:      {value['suite']}",
        f"Public key: {value['public']}",
        f"Key id:     {value['key_id']}",
    )
    note = [f"{hand.home.path} remembers the address."] if remember else []
    show_lines(value, at.as_json, *lines, *note)


@command(app, "renew", "comity key renew --organization-key FILE")
def renew_keys(
    at: SigningOptions,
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
    """Give this node a new key, and sign again the records of a key that the organization has dropped.

    The node uses its old key until you restart it. Run this command from time to time, and after a configuration
    version (epoch) that dropped a key of the organization. The records that the dropped key signed are listed. They
    are signed again only if you name them with --again, because a thief may have signed some of them. With --again,
    the node keeps its key if that is certified.

    If the node's disk was set back, the new key lets it sign again. It counts as a restore: lists, and credentials of
    people and agents, wait for `comity node restore --confirm`.
    """
    _renew_node_key(at, days=days, again=again or ())


@command(
    app,
    "lost",
    "comity key lost officer/7f3a --new officer.pub.json",
    "comity key lost node --organization-key FILE",
)
def lost(at: SigningOptions, whose: WhoseArgument, new: NewOption = None, days: NodeDaysOption = 365) -> None:
    """Replace a lost key that nobody else has: revoke what certifies it, and give a new key the same authority.

    `node` gives the node a new key; the node does not have to run. Records that the old key signed stay valid.
    """
    if whose == NODE:
        _renew_node_key(at, days=days)
        return
    _replace_holder_key(at, whose, new, reason="key_lost", since=0)


@command(
    app,
    "stolen",
    "comity key stolen agent/a1 --since 2026-01-31",
    "comity key stolen node --organization-key FILE",
)
def stolen(
    at: SigningOptions,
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
    """Replace a stolen key: revoke at once what certifies it, and taint the versions written under it.

    With --new, a new key gets the same authority. For `node` the node has to run: it tells the others its new keys,
    and the old ones are revoked when you restart it.
    """
    doubted = _time_of_theft(since)
    if whose == NODE:
        _renew_node_key(at, days=days, since=doubted)
        return
    _replace_holder_key(at, whose, new, reason="key_stolen", since=doubted)


def _time_of_theft(since: str) -> int:
    """Parse `--since` to seconds since 1970. Refuse a future time: the thief's signatures until then would count."""
    from comity.node.signing.hand import now

    doubted = seconds_of("--since", since)
    if doubted > now():
        raise ConfigError(f"--since {when(doubted)} is in the future: it is {when(now())} (UTC)")
    return doubted


def _renew_node_key(
    at: SigningOptions, *, days: int, since: int | None = None, again: Sequence[str] = ()
) -> None:
    from comity.node.home.home import ORGANIZATION_KEY
    from comity.node.home.restore_note import confirm_command, read_restores, undone_by
    from comity.node.maintenance.key_renewal import KeyTheft, has_dropped_key, renew

    hand = at.hand()
    theft = KeyTheft(since) if since is not None else None
    renewed = renew(hand, at.organization_key, days=days, again=again, taken=theft)

    def say(out: Console) -> None:
        has = "has a new key" if renewed.new_key else "keeps its key"
        out.print(f"The node of {hand.home.path} {has}.")
        say_renewed(out, hand, renewed)
        if has_dropped_key(hand.home):
            out.print(
                "The old key counts in no coalition now, but earlier backups need it. Make a new backup."
            )
            out.print(f"Then delete the old key: rm {word(hand.home.key(ORGANIZATION_KEY))}")
        if not renewed.new_key:
            return
        if renewed.running:
            out.print("Restart the node now (systemctl restart comity-node): until then it uses the old key.")
        else:
            out.print(f"The node uses it from its next start: comity node start --home {hand.home.word}")
        if renewed.set_back:
            out.print(f"This counts as a restore. {undone_by(read_restores(hand.home)[-1])}")
            out.print(
                "Lists, and credentials of people and agents, now wait. `comity node doctor` names them."
            )
            out.print(f"Make the undone changes again. Then confirm: {confirm_command(hand.home)}")

    show(renewed_value(renewed), at.as_json, say)


def renewed_value(renewed: KeyRenewal) -> dict[str, Any]:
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
        "set_back": renewed.set_back,
    }


def say_renewed(out: Console, hand: Hand, renewed: KeyRenewal) -> None:
    for record in renewed.again:
        what = record.header.kind.replace("_", " ")
        out.print(f"  signed again: the {what} {record.header.name} {short(record.id.hex())}")
    if any(record.header.kind == "credential" for record in renewed.again):
        out.print(
            "  These credentials have new ids. People must use them in place of their old credential files."
        )
    for record in renewed.void:
        what = record.header.kind.replace("_", " ")
        out.print(
            f"  void, because the key of its signer was dropped: the {what} {record.header.name} "
            f"{short(record.id.hex())} of {when(record.header.at)}"
        )
    if renewed.void:
        named = "" if hand.home.devices.exists() else " --organization-key FILE"
        out.print(f"  Sign your own ones again: comity key renew --home {hand.home.word}{named} --again ID")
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


def _replace_holder_key(at: SigningOptions, whose: str, new: Path | None, *, reason: str, since: int) -> None:
    from comity.node.maintenance.lost_keys import replace_key
    from comity.node.signing.counterparts import hands_of
    from comity.node.signing.hand import credential_body

    if whose == ORGANIZATION:
        raise ConfigError(
            "the key of an organization changes only with a configuration version, which other members sign, too: see"
            " comity coalition rekey --help"
        )
    hand = at.hand()
    # Check this before anything is signed: without a node, no member would learn of the records.
    hands_of(hand)[0].operator().status()
    change = replace_key(hand, whose, new, at.organization_key, reason=reason, since=since)
    for record in (*(back for _, back in change.revoked), *change.issued):
        hand.deliver(record, None)
    value = {
        "revoked": [{"credential": r.id.hex(), "revocation": back.id.hex()} for r, back in change.revoked],
        "issued": [record.id.hex() for record in change.issued],
        "to_delegate": list(change.to_delegate),
    }

    def say(out: Console) -> None:
        for record, back in change.revoked:
            subject = credential_body(record).subject
            out.print(f"Revoked: {short(record.id.hex())} of {subject}, by {short(back.id.hex())}")
        for record in change.issued:
            body = credential_body(record)
            out.print(
                f"Issued to the new key: {record.id.hex()} for {body.subject}, until {when(body.not_after)}"
            )
        for subject in change.to_delegate:
            out.print(
                f"{subject} had delegated to the old key, and has to delegate again: comity credential issue --under"
            )
        if not change.issued and new is None:
            out.print(
                "Nobody has this authority now. To give it to a new key: comity credential issue --public FILE"
            )
        out.print("To see whether the revocation is effective: comity credential revocations")

    show(value, at.as_json, say)

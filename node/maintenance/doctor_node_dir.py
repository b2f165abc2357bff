"""The doctor's checks of a home: permissions, keys, tokens, card, coalition, certificate, policies, wildcard copies.

They say who may read the files, whether these are sound, and whether they match.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.authority.epochs import quorum_of
from comity.attestation.authority.signing import key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.node.client.audit_mode_file import read_observed
from comity.node.client.expiry_schemas import RENEWAL_S
from comity.node.client.key_transport import ciphers
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition
from comity.node.coalition.epoch_signing import certificate_for, epoch_of
from comity.node.coalition.epoch_view import policies_of
from comity.node.coalition.file_verification import verified
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.name_warnings import epoch_warnings
from comity.node.coalition.next_epoch_drafts import ballot_key_of
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    not_tried,
    ok,
    warning,
    wrong,
)
from comity.node.maintenance.key_renewal import has_dropped_key
from comity.node.messages.escaping import word
from comity.node.node_dir.config import Config, read_config
from comity.node.node_dir.keystore import is_encrypted, load_key
from comity.node.node_dir.node_directory import (
    BALLOT_KEY,
    NODE_KEY,
    ORGANIZATION_KEY,
    TRANSPORT_KEY,
    NodeDirectory,
)
from comity.node.node_dir.private_files import InsecurePermissionsError, read_file
from comity.node.node_dir.remembered_devices import is_confirmed, remembered
from comity.node.node_dir.sealing_secrets import files_for_backup, sealing_secret
from comity.node.node_dir.secret_files import read_bearer_token, read_secret
from comity.node.node_dir.tokens import read_tokens
from comity.node.node_dir.wildcard_copies import WildcardCopy
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.decision_inputs.editions import engine_for
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.toml_values import date_of

NOTE_BYTES_MAX: Final = 65_536
"""A note names one asset, two paths and the data classes."""


def home(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the home exists, and that only this user may look into it."""
    place = examined.home
    if not place.path.is_dir() or (os.access(place.path, os.R_OK | os.X_OK) and place.is_free()):
        text = (
            f"There is no node directory at {place.path}. If your node directory is elsewhere, specify it"
            " with --home. If it was lost, restore it from a backup. Run the following command only to"
            " create a new node:"
        )
        return [wrong("home", text, f"comity node init --member DOMAIN {place.word}")]
    if not os.access(place.path, os.R_OK | os.X_OK):
        owner = f"#{place.path.stat().st_uid}"
        text = (
            f"The current user can't read {place.path}. Run both the node and this command as the"
            f" directory's owner (user {owner})."
        )
        return [wrong("home", text, f"sudo -u '{owner}' comity node doctor --home {place.word}")]
    examined.entered = True
    try:
        place.require_private()
    except ConfigError as exc:
        restored = f"comity node restore BACKUP {place.word} --organization-key FILE"
        mended = f"chmod -R go= {place.word}" if isinstance(exc, InsecurePermissionsError) else restored
        if not place.tokens.exists():
            mended = f"mkdir -m 700 {word(place.tokens)}"
        return [wrong("home", exc, mended)]
    return [ok("home", f"{place.path} is accessible only to its owner.")]


def settings(examined: DoctorContext) -> list[DoctorFinding]:
    try:
        examined.config = config = read_config(examined.home.config)
    except ConfigError as exc:
        return [wrong("settings", exc, f"comity config check --home {examined.home.word}")]
    text = (
        f"{examined.home.config.name} is valid (node: {config.node}, listen address:"
        f" {config.listen or 'none'})."
    )
    return [ok("settings", text)]


def keys(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the keys of a running node exist, are private, and match their public files."""
    problems: list[DoctorFinding] = []
    for name in (NODE_KEY, TRANSPORT_KEY, *(kept.stem for kept in examined.home.ballot_keys())):
        path = examined.home.key(name)
        try:
            examined.keys[name] = load_key(path).public
        except ConfigError as exc:
            cure = f"comity key lost node --home {examined.home.word} --organization-key FILE"
            if name.startswith(BALLOT_KEY):
                cure = f"mv {word(path)} {word(path.with_suffix('.damaged'))}"
            mended = f"chmod 600 {word(path)}" if isinstance(exc, InsecurePermissionsError) else cure
            if path.exists() and not os.access(path, os.R_OK):
                # A command that ran as another user, such as root, has written it.
                mended = f"sudo chown --reference {examined.home.word} {word(path)}"
            problems.append(wrong("keys", exc, mended, about=name))
    yield from problems
    if not problems:
        yield ok("keys", "The node key and the transport key are present and private.")


def organization_key(examined: DoctorContext) -> list[DoctorFinding]:
    """Warn if the organization's key is in the home without encryption. A running node never needs it."""
    path = examined.home.key(ORGANIZATION_KEY)
    if not path.exists():
        return [_remembered_key(examined.home)]
    if has_dropped_key(examined.home):
        text = (
            "The node directory still contains an organization key that has been removed from all of your"
            " coalitions."
        )
        return [warning("organization_key", text, f"rm {word(path)}")]
    try:
        encrypted = is_encrypted(path)
    except ConfigError as exc:
        return [wrong("organization_key", exc, f"chmod 600 {word(path)}")]
    if encrypted:
        return [
            ok("organization_key", "The organization key is stored in the node directory and is encrypted.")
        ]
    text = (
        "The organization key is stored unencrypted in the node directory, so anyone who copies it can sign"
        " for your organization. A running node never needs this key. Move it elsewhere, and pass"
        " --organization-key FILE to the commands that need it."
    )
    return [warning("organization_key", text, f"mv {word(path)} DIRECTORY")]


def _remembered_key(home: NodeDirectory) -> DoctorFinding:
    """Check the address of the organization's key, if there is one. The device is not touched."""
    cure = f"comity key show ADDRESS --remember --home {home.word}"
    try:
        entry = remembered(home).get(read_card(home.card).organization_key) if home.devices.exists() else None
    except ConfigError as exc:
        return warning("organization_key", str(exc), cure)
    if entry is None:
        return ok(
            "organization_key",
            "The organization key is not in the node directory. A running node never needs it.",
        )
    text = (
        f"The organization key ({entry.key.suite}) is not stored in any file in the node directory. A"
        " running node never needs it."
    )
    if not is_confirmed(home, entry):
        text += (
            " The current user hasn't confirmed the key's saved address, so commands will prompt before"
            " using it."
        )
    return ok("organization_key", text)


def tokens(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the tokens of the local API, and the secrets that the settings name, exist and are private."""
    try:
        read_tokens(examined.home)
    except ConfigError as exc:
        mended = (
            f"chmod -R go= {word(examined.home.tokens)}"
            if isinstance(exc, InsecurePermissionsError)
            else examined.start
        )
        return [wrong("tokens", exc, mended)]
    config, folder = examined.config, examined.home.path
    try:
        if config is not None:
            read_secret(folder, config.notify_secret_file)
            read_bearer_token(folder, config.openlineage_token_file)
    except ConfigError as exc:
        return [wrong("tokens", f"The node can't start without a secret that node.toml references: {exc}")]
    return [ok("tokens", "Each role has an API token.")]


def card(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the card, which others get, has the same names and keys as the home."""
    restore = f"tar xf BACKUP -C {examined.home.word} card.toml"
    try:
        on_card = read_card(examined.home.card)
    except ConfigError as exc:
        return [wrong("card", exc, restore)]
    config = examined.config
    differs: list[str] = []
    # An interrupted renewal goes on. No backup has the node's key.
    mended = examined.renew
    if NODE_KEY in examined.keys and on_card.node_key != examined.keys[NODE_KEY]:
        differs.append("The node key on the card doesn't match the one in keys/.")
    if TRANSPORT_KEY in examined.keys and on_card.transport_key != examined.keys[TRANSPORT_KEY].value:
        differs.append("The transport key on the card doesn't match the one in keys/.")
        mended = f"rm {word(examined.home.key(TRANSPORT_KEY))} && {mended}"
    if config is not None and (on_card.member, on_card.node) != (config.member, config.node):
        differs.append(f"The card is for {on_card.node}, but node.toml is for {config.node}.")
        mended = restore
    if differs:
        return [wrong("card", " ".join(differs), mended)]
    if not on_card.addresses:
        return [
            ok(
                "card",
                "The card matches the keys. It lists no address, so this node makes only outbound"
                " connections.",
            )
        ]
    return [ok("card", f"The card matches the keys and lists {', '.join(on_card.addresses)}.")]


# The coalition


def coalition(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the coalition file exists, that its coalition is founded, and that every record in it verifies."""
    path = examined.home.coalition
    if not path.exists():
        text = (
            f"{path} is missing."
            if examined.home.has_several
            else "The node doesn't belong to any coalition yet."
        )
        return [wrong("coalition", text, examined.join)]
    try:
        file = read_coalition(path)
        _, standing = verified(file)
    except ConfigError as exc:
        return [wrong("coalition", exc, examined.join)]
    if not file.epochs:
        text = (
            f"The first epoch of {file.name} is still missing signatures from {', '.join(standing.unsigned)}."
        )
        return [wrong("coalition", text, f"comity coalition sign FILE --home {examined.home.word}")]
    examined.file, examined.epoch = file, standing.epoch
    newest = len(file.epochs) - 1
    if standing.missing:
        text = f"The coalition file for {file.name} is missing {', '.join(standing.missing)}."
        return [warning("coalition", text, examined.join)]
    drafted = f" Epoch {newest + 1} is awaiting signatures." if file.draft is not None else ""
    return [
        ok("coalition", f"{file.name} is at epoch {newest}, and all records passed verification.{drafted}")
    ]


def membership(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the newest epoch lists the organization with the key on its card."""
    file, config = examined.file, examined.config
    if file is None or config is None:
        return [not_tried("membership", "Requires valid settings and an established coalition.")]
    body = epoch_of(file.epochs[-1])
    member = file.in_force.get(config.member)
    if member is None:
        text = (
            f"{config.member} is not a member in epoch {len(file.epochs) - 1}. Send this node's card to an"
            " existing member, who can admit your organization by running:"
        )
        return [wrong("membership", text, "comity coalition admit CARD --out FILE")]
    try:
        key = read_card(examined.home.card).organization_key
    except ConfigError:
        return [not_tried("membership", "Requires a valid card.")]
    if key not in member.keys:
        text = "The coalition doesn't list the organization key that is on this node's card."
        return [wrong("membership", text, examined.renew)]
    if _lacks_ballot_key(examined, file, config):
        text = (
            f"No node of {config.member} can take part in ballots, because the epoch lists a key that this"
            " node no longer has, and this node's certificate predates the epoch. Renew the certificate, then"
            " restart the node."
        )
        return [warning("membership", text, examined.renew)]
    # An epoch names a quorum only if it is higher than the quorum for that number of members.
    votes = max(body.quorum, quorum_of(len(body.members)))
    text = (
        f"{config.member} is a member of a coalition of {len(body.members)}. Votes required for a decision:"
        f" {votes}."
    )
    return [ok("membership", text)]


def _lacks_ballot_key(examined: DoctorContext, file: CoalitionFile, config: Config) -> bool:
    """Whether no node of the organization has a key that speaks for it in ballots."""
    epoch, member = examined.epoch, config.member
    named = ballot_key_of(epoch_of(file.epochs[-1]), member)
    own = examined.keys.get(NODE_KEY)
    known = {node.key for entry in file.members if entry.id == member for node in entry.nodes}
    known |= {key for name, key in examined.keys.items() if name.startswith(BALLOT_KEY)}
    if epoch is None or own is None or named in {None, own, *known}:
        return False
    record = certificate_for(file.of_kind("node_certificate"), config.node, own)
    return record is None or not epoch.is_voice(member, key_id(own), record.header.key, record)


def certificate(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the node's certificate is for its keys, is in force, and does not end soon."""
    file, config = examined.file, examined.config
    if file is None or config is None or not {NODE_KEY, TRANSPORT_KEY} <= examined.keys.keys():
        return [
            not_tried("certificate", "Requires valid settings, valid keys, and an established coalition.")
        ]
    is_known = examined.home.key(ORGANIZATION_KEY).exists() or examined.home.devices.exists()
    key = "" if is_known else " --organization-key FILE"
    sign = f"comity coalition sign --home {examined.home.word}{key}"
    renew = f"comity renew --home {examined.home.word}{key}"
    try:
        record = certificate_for(file.records, config.node, examined.keys[NODE_KEY], examined.clock.now())
        body = decode_body(record, NodeCertificate) if record is not None else None
    except DecodeError as exc:
        return [wrong("certificate", exc, sign)]
    if record is None or body is None:
        return [
            wrong(
                "certificate",
                f"There is no certificate for {config.node} that matches this node's key.",
                sign,
            )
        ]
    now = examined.clock.now()
    left = (body.not_after - now) // DAY_S
    keys = file.keys_of(config.member)
    if keys and record.header.key not in map(key_id, keys):
        text = (
            "The organization key that signed the node's certificate has been removed, so this node's votes"
            " are ignored."
        )
        return [wrong("certificate", text, examined.renew)]
    if body.transport_key != examined.keys[TRANSPORT_KEY].value:
        return [
            wrong(
                "certificate",
                "The certificate was issued for a different transport key than the one in keys/.",
                sign,
            )
        ]
    if not body.not_before <= now < body.not_after:
        text = (
            f"The certificate is valid from {date_of(body.not_before)} to {date_of(body.not_after)}, but the"
            f" current time is {date_of(now)}."
        )
        return [wrong("certificate", text, renew)]
    if body.not_after - now <= min(RENEWAL_S, (body.not_after - body.not_before) // 2):
        text = f"The certificate expires on {date_of(body.not_after)} (days remaining: {left})."
        return [warning("certificate", text, renew)]
    return [
        ok("certificate", f"The certificate matches the keys and is valid until {date_of(body.not_after)}.")
    ]


def engine(examined: DoctorContext) -> list[DoctorFinding]:
    """Check that the epoch accepts an engine of this release."""
    if examined.file is None:
        return [not_tried("engine", "Requires an established coalition.")]
    accepted = epoch_of(examined.file.epochs[-1]).engines
    if any(digest in ENGINES for digest in accepted):
        text = (
            f"The node uses evaluation engine {engine_for(accepted, ENGINES)[0].hex()[:16]}, which the"
            " current epoch accepts."
        )
        return [ok("engine", text)]
    listed, known = (", ".join(digest.hex()[:16] for digest in engines) for engines in (accepted, ENGINES))
    problem = (
        f"This node's votes are ignored, because the coalition accepts only the evaluation engines {listed},"
        f" and this version of Comity provides {known}."
    )
    problem += " Install a version with an accepted engine from Comity's source directory."
    return [wrong("engine", problem, "pip install '/path/to/comity[node]'")]


def policies(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that policies in force name only members as observers, have no entries that never apply, and can seal."""
    if examined.file is None:
        yield not_tried("policies", "Requires an established coalition.")
        return
    newest = examined.file.epochs[-1]
    names = examined.file.in_force
    try:
        held = policies_of(examined.file, newest)
        doubts = [f"{doubt['file']}: {doubt['message']}" for doubt in epoch_warnings(examined.file, newest)]
    except (ConfigError, DecodeError) as exc:
        yield wrong("policies", exc, "comity coalition show --full")
        return
    doubts += [
        f"policy {name}: the observer {observer} is not a member"
        for name, policy in held.items()
        for observer in policy.observers
        if observer not in names
    ]
    if doubts:
        yield warning("policies", "; ".join(doubts), "comity policy publish POLICY --out FILE")
    else:
        yield ok(
            "policies",
            f"Active policies: {len(held)}. They refer only to existing members, and every entry can match.",
        )
    if any(policy.sealed for policy in held.values()):
        try:
            ciphers()
            files_for_backup(examined.home, renew=False)
            sealing_secret(examined.home)
        except ConfigError as exc:
            yield warning(
                "policies", f"A policy requires sealing, but this node can't seal data: {exc}", about="sealed"
            )


def unpublished_policy(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """Warn if the policy in the current folder's project differs from the organization's own policy in force."""
    path = Path(RULES_FOLDER, POLICY_FILE)
    if examined.file is None or len(examined.file.in_force) > 1 or not path.is_file():
        return
    try:
        held = policies_of(examined.file, examined.file.epochs[-1])
        edited = read_policy(path).policy
    except (ConfigError, DecodeError) as exc:
        yield warning("policies", str(exc), f"comity policy lint {path}")
        return
    if not any(map(edited.is_same_as, held.values())):
        text = (
            f"{path} or its rules file differs from the active policy. Edits take effect only after you"
            " publish them."
        )
        yield warning("policies", text, "comity policy publish")


def observation(examined: DoctorContext) -> list[DoctorFinding]:
    """Name the assets for which no policy is enforced, in case somebody has forgotten them."""
    try:
        observed = read_observed(examined.home.path)
    except ConfigError as exc:
        return [wrong("observation", exc, f"rm {word(examined.home.observed)}")]
    if observed.patterns:
        text = f"Audit mode is on for {observed.words()}, so policies are not enforced for those assets."
        return [warning("observation", text, "comity audit-mode report")]
    return [ok("observation", "Audit mode is off, so policies are enforced for all assets.")]


CHECKS_OF_FILES: Final = (settings, keys, organization_key, tokens, card, observation)
CHECKS_OF_COALITION: Final = (coalition, membership, certificate, engine, policies, unpublished_policy)


def published(examined: DoctorContext) -> Iterator[DoctorFinding]:
    """Warn of assets that partners can read only because a wildcard in `publish` matches them."""
    has_warned = False
    for path in sorted(examined.home.given_away.glob("*.json")):
        try:
            note = msgspec.json.decode(read_file(path, NOTE_BYTES_MAX)[0], type=WildcardCopy)
        except (ConfigError, msgspec.DecodeError) as exc:
            has_warned = True
            yield warning(
                "published", f"{path}, which tracks a copy published to partners, is corrupted: {exc}"
            )
            continue
        if note.removed:
            continue
        has_warned = True
        classes = f" (data class {', '.join(note.data_classes)})" if note.data_classes else ""
        text = (
            f"Partners can read {note.copy}{classes}, because the asset matches the wildcard"
            f" {note.wildcard!r} in `publish`. If this is intended, list the asset by name in `publish` and"
            " materialize it again. If not, remove the wildcard from `publish` and delete the copy."
        )
        if note.is_elsewhere:
            text += (
                f" This check can't inspect that location, so after you delete the copy, also delete {path}"
            )
        yield warning("published", text, about=note.asset)
    if not has_warned:
        yield ok("published", "No assets have been published to partners through a wildcard in `publish`.")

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
from comity.node.client.ending_forms import RENEWAL_S
from comity.node.client.key_forms import ciphers
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition
from comity.node.coalition.epoch_view import policies_of
from comity.node.coalition.founding import certificate_for, epoch_of
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.name_warnings import epoch_warnings
from comity.node.coalition.next_epoch_drafts import ballot_key_of
from comity.node.coalition.verifying import verified
from comity.node.home.config import Config, read_config
from comity.node.home.home import BALLOT_KEY, NODE_KEY, ORGANIZATION_KEY, TRANSPORT_KEY, Home
from comity.node.home.keystore import is_encrypted, load_key
from comity.node.home.private_files import read_file
from comity.node.home.remembered_devices import is_confirmed, remembered
from comity.node.home.sealing_secrets import files_for_backup, sealing_secret
from comity.node.home.secret_files import read_bearer_token, read_secret
from comity.node.home.tokens import read_tokens
from comity.node.home.wildcard_copies import Note
from comity.node.maintenance.doctor_findings import DoctorFinding, Examination, not_tried, ok, warning, wrong
from comity.node.maintenance.key_renewal import has_dropped_key
from comity.node.messages.escaping import word
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.deciding.editions import engine_for
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.writing.body_decoding import decode_body
from comity.protocol.writing.toml_values import date_of

NOTE_BYTES_MAX: Final = 65_536
"""A note names one asset, two paths and the data classes."""


def home(examined: Examination) -> list[DoctorFinding]:
    """Check that the home exists, and that only this user may look into it."""
    place = examined.home
    if not place.path.is_dir() or (os.access(place.path, os.R_OK | os.X_OK) and place.is_free()):
        text = (
            f"there is no node directory at {place.path}. If your node is elsewhere, name its directory with --home."
            " If the directory was lost, restore a backup. Only for a new node, run this"
        )
        return [wrong("home", text, f"comity node init --member DOMAIN {place.word}")]
    if not os.access(place.path, os.R_OK | os.X_OK):
        owner = f"#{place.path.stat().st_uid}"
        text = f"this user cannot read {place.path}: run the node and the doctor as its owner, user {owner}"
        return [wrong("home", text, f"sudo -u '{owner}' comity node doctor --home {place.word}")]
    examined.entered = True
    try:
        place.require_private()
    except ConfigError as exc:
        restored = f"comity node restore BACKUP {place.word} --organization-key FILE"
        mended = f"chmod -R go= {place.word}" if "chmod" in str(exc) else restored
        if not place.tokens.exists():
            mended = f"mkdir -m 700 {word(place.tokens)}"
        return [wrong("home", exc, mended)]
    return [ok("home", f"{place.path}: only its owner has access")]


def settings(examined: Examination) -> list[DoctorFinding]:
    try:
        examined.config = config = read_config(examined.home.config)
    except ConfigError as exc:
        return [wrong("settings", exc, f"comity config check --home {examined.home.word}")]
    text = f"{examined.home.config.name}: {config.node}, listens at {config.listen or 'no port'}"
    return [ok("settings", text)]


def keys(examined: Examination) -> Iterator[DoctorFinding]:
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
            mended = f"chmod 600 {word(path)}" if "chmod" in str(exc) else cure
            if path.exists() and not os.access(path, os.R_OK):
                # A command that ran as another user, such as root, has written it.
                mended = f"sudo chown --reference {examined.home.word} {word(path)}"
            problems.append(wrong("keys", exc, mended, about=name))
    yield from problems
    if not problems:
        yield ok("keys", "the keys of the node and of its connections are here and private")


def organization_key(examined: Examination) -> list[DoctorFinding]:
    """Warn if the organization's key is in the home without encryption. A running node never needs it."""
    path = examined.home.key(ORGANIZATION_KEY)
    if not path.exists():
        return [_remembered_key(examined.home)]
    if has_dropped_key(examined.home):
        text = "the node directory holds a key that the organization has dropped in all its coalitions"
        return [warning("organization_key", text, f"rm {word(path)}")]
    try:
        encrypted = is_encrypted(path)
    except ConfigError as exc:
        return [wrong("organization_key", exc, f"chmod 600 {word(path)}")]
    if encrypted:
        return [ok("organization_key", "it is in the node directory, encrypted")]
    text = (
        "it is in the node directory, not encrypted: anybody who copies it can sign for the organization. A running"
        " node never needs it. Move it, and name it with --organization-key FILE when a command asks for it"
    )
    return [warning("organization_key", text, f"mv {word(path)} FOLDER")]


def _remembered_key(home: Home) -> DoctorFinding:
    """Check the address of the organization's key, if there is one. The device is not touched."""
    cure = f"comity key show ADDRESS --remember --home {home.word}"
    try:
        entry = remembered(home).get(read_card(home.card).organization_key) if home.devices.exists() else None
    except ConfigError as exc:
        return warning("organization_key", str(exc), cure)
    if entry is None:
        return ok("organization_key", "it is not in the node directory: a running node never needs it")
    text = f"it is in no file of the node directory, and has the suite {entry.key.suite}: a running node never needs it"
    if not is_confirmed(home, entry):
        text += ". This user has not confirmed its remembered address, so commands ask before they use it"
    return ok("organization_key", text)


def tokens(examined: Examination) -> list[DoctorFinding]:
    """Check that the tokens of the local API, and the secrets that the settings name, exist and are private."""
    try:
        read_tokens(examined.home)
    except ConfigError as exc:
        mended = f"chmod -R go= {word(examined.home.tokens)}" if "chmod" in str(exc) else examined.start
        return [wrong("tokens", exc, mended)]
    config, folder = examined.config, examined.home.path
    try:
        if config is not None:
            read_secret(folder, config.notify_secret_file)
            read_bearer_token(folder, config.openlineage_token_file)
    except ConfigError as exc:
        return [wrong("tokens", f"{exc}. The node does not start without this secret, which node.toml names")]
    return [ok("tokens", "one for each role")]


def card(examined: Examination) -> list[DoctorFinding]:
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
        differs.append("its node key differs from the one in keys/")
    if TRANSPORT_KEY in examined.keys and on_card.transport_key != examined.keys[TRANSPORT_KEY].value:
        differs.append("its transport key differs from the one in keys/")
        mended = f"rm {word(examined.home.key(TRANSPORT_KEY))} && {mended}"
    if config is not None and (on_card.member, on_card.node) != (config.member, config.node):
        differs.append(f"it names {on_card.node}, but node.toml names {config.node}")
        mended = restore
    if differs:
        return [wrong("card", "; ".join(differs), mended)]
    if not on_card.addresses:
        return [ok("card", "it matches the keys, and has no address: this node only dials out")]
    return [ok("card", f"it matches the keys, and lists {', '.join(on_card.addresses)}")]


# The coalition


def coalition(examined: Examination) -> list[DoctorFinding]:
    """Check that the coalition file exists, that its coalition is founded, and that every record in it verifies."""
    path = examined.home.coalition
    if not path.exists():
        text = f"{path} is missing" if examined.home.has_several else "the node belongs to no coalition yet"
        return [wrong("coalition", text, examined.join)]
    try:
        file = read_coalition(path)
        _, standing = verified(file)
    except ConfigError as exc:
        return [wrong("coalition", exc, examined.join)]
    if not file.epochs:
        text = f"{file.name}: not all members have signed the founding yet; {', '.join(standing.unsigned)} has to sign"
        return [wrong("coalition", text, f"comity coalition sign FILE --home {examined.home.word}")]
    examined.file, examined.epoch = file, standing.epoch
    newest = len(file.epochs) - 1
    if standing.missing:
        text = f"{file.name}: the file lacks {', '.join(standing.missing)}"
        return [warning("coalition", text, examined.join)]
    drafted = f"; epoch {newest + 1} is being signed" if file.draft is not None else ""
    return [ok("coalition", f"{file.name}, epoch {newest}: every record verifies{drafted}")]


def membership(examined: Examination) -> list[DoctorFinding]:
    """Check that the newest epoch lists the organization with the key on its card."""
    file, config = examined.file, examined.config
    if file is None or config is None:
        return [not_tried("membership", "it needs valid settings and a founded coalition")]
    body = epoch_of(file.epochs[-1])
    member = file.in_force.get(config.member)
    if member is None:
        text = f"{config.member} is not a member in epoch {len(file.epochs) - 1}; a member can admit it, with its card"
        return [wrong("membership", text, "comity coalition admit CARD --out FILE")]
    try:
        key = read_card(examined.home.card).organization_key
    except ConfigError:
        return [not_tried("membership", "it needs a valid card")]
    if key not in member.keys:
        text = "the coalition does not list the organization's key that is on the card"
        return [wrong("membership", text, examined.renew)]
    if _lacks_ballot_key(examined, file, config):
        text = (
            f"no node of {config.member} takes part in ballots: the epoch names a key that is gone, and this node's "
            "certificate is older than that epoch. A new certificate helps, after a restart of the node"
        )
        return [warning("membership", text, examined.renew)]
    # An epoch names a quorum only if it is higher than the quorum for that number of members.
    votes = max(body.quorum, quorum_of(len(body.members)))
    text = f"{config.member} is in a coalition of {len(body.members)}; votes that decide: {votes}"
    return [ok("membership", text)]


def _lacks_ballot_key(examined: Examination, file: CoalitionFile, config: Config) -> bool:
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


def certificate(examined: Examination) -> list[DoctorFinding]:
    """Check that the node's certificate is for its keys, is in force, and does not end soon."""
    file, config = examined.file, examined.config
    if file is None or config is None or not {NODE_KEY, TRANSPORT_KEY} <= examined.keys.keys():
        return [not_tried("certificate", "it needs valid settings and keys, and a founded coalition")]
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
        return [wrong("certificate", f"there is none for {config.node} and this node's key", sign)]
    now = examined.clock.now()
    left = (body.not_after - now) // DAY_S
    keys = file.keys_of(config.member)
    if keys and record.header.key not in map(key_id, keys):
        text = "the organization has dropped the key that signed it, so the votes of this node do not count"
        return [wrong("certificate", text, examined.renew)]
    if body.transport_key != examined.keys[TRANSPORT_KEY].value:
        return [wrong("certificate", "it is for another transport key than the one in keys/", sign)]
    if not body.not_before <= now < body.not_after:
        text = f"it is valid from {date_of(body.not_before)} to {date_of(body.not_after)}, but today is {date_of(now)}"
        return [wrong("certificate", text, renew)]
    if body.not_after - now <= min(RENEWAL_S, (body.not_after - body.not_before) // 2):
        text = f"it expires on {date_of(body.not_after)}; days left: {left}"
        return [warning("certificate", text, renew)]
    return [ok("certificate", f"it matches the keys, and is valid until {date_of(body.not_after)}")]


def engine(examined: Examination) -> list[DoctorFinding]:
    """Check that the epoch accepts an engine of this release."""
    if examined.file is None:
        return [not_tried("engine", "it needs a founded coalition")]
    accepted = epoch_of(examined.file.epochs[-1]).engines
    if any(digest in ENGINES for digest in accepted):
        text = f"it judges by engine {engine_for(accepted, ENGINES)[0].hex()[:16]}, which the epoch names"
        return [ok("engine", text)]
    listed, known = (", ".join(digest.hex()[:16] for digest in engines) for engines in (accepted, ENGINES))
    problem = f"this version of Comity judges by the engines {known}; accepted are {listed}: its votes do not count."
    problem += " Install a version with an accepted engine, from Comity's source folder"
    return [wrong("engine", problem, "pip install '/path/to/comity[node]'")]


def policies(examined: Examination) -> Iterator[DoctorFinding]:
    """Check that policies in force name only members as observers, have no entries that never apply, and can seal."""
    if examined.file is None:
        yield not_tried("policies", "it needs a founded coalition")
        return
    newest = examined.file.epochs[-1]
    names = examined.file.in_force
    try:
        held = policies_of(examined.file, newest)
        doubts = [
            f"{doubt['file'].removeprefix('policy ')}: {doubt['message']}"
            for doubt in epoch_warnings(examined.file, newest)
        ]
    except (ConfigError, DecodeError) as exc:
        yield wrong("policies", exc, "comity coalition show --full")
        return
    doubts += [
        f"{name} names the observer {observer}, but no member has that name"
        for name, policy in held.items()
        for observer in policy.observers
        if observer not in names
    ]
    if doubts:
        yield warning("policies", "; ".join(doubts), "comity policy publish POLICY --out FILE")
    else:
        yield ok("policies", f"{len(held)} in force; they name only members, and every entry can apply")
    if any(policy.sealed for policy in held.values()):
        try:
            ciphers()
            files_for_backup(examined.home, renew=False)
            sealing_secret(examined.home)
        except ConfigError as exc:
            yield warning("policies", f"a policy seals data, and this node cannot: {exc}", about="sealed")


def unpublished_policy(examined: Examination) -> Iterator[DoctorFinding]:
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
        text = f"{path} or its rules differ from the policy in force: edits count only after you publish them"
        yield warning("policies", text, "comity policy publish")


def observation(examined: Examination) -> list[DoctorFinding]:
    """Name the assets for which no policy is enforced, in case somebody has forgotten them."""
    try:
        observed = read_observed(examined.home.path)
    except ConfigError as exc:
        return [wrong("observation", exc, f"rm {word(examined.home.observed)}")]
    if observed.patterns:
        text = f"audit mode is on for {observed.words()}: no policy is enforced there"
        return [warning("observation", text, "comity audit-mode report")]
    return [ok("observation", "policy is enforced for all assets")]


CHECKS_OF_FILES: Final = (settings, keys, organization_key, tokens, card, observation)
CHECKS_OF_COALITION: Final = (coalition, membership, certificate, engine, policies, unpublished_policy)


def published(examined: Examination) -> Iterator[DoctorFinding]:
    """Warn of assets that partners can read only because a wildcard in `publish` matches them."""
    has_warned = False
    for path in sorted(examined.home.given_away.glob("*.json")):
        try:
            note = msgspec.json.decode(read_file(path, NOTE_BYTES_MAX)[0], type=Note)
        except (ConfigError, msgspec.DecodeError) as exc:
            has_warned = True
            yield warning("published", f"the note about a copy for partners is damaged: {path}: {exc}")
            continue
        if note.removed:
            continue
        has_warned = True
        classes = f"data class {', '.join(note.data_classes)}: " if note.data_classes else ""
        text = (
            f"{classes}partners can read {note.copy}, because `publish` has the wildcard {note.wildcard!r}."
            " If they may, name the asset in `publish` and materialize it again."
            " If they may not, take the wildcard out of `publish` and remove the copy"
        )
        if note.is_elsewhere:
            text += f". This check cannot look there: when the copy is removed, delete {path}"
        yield warning("published", text, about=note.asset)
    if not has_warned:
        yield ok("published", "no wildcard in `publish` has given an asset to partners")

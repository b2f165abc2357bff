"""The checks that `comity node doctor` runs on the files in a node directory.

The checks cover permissions, keys, tokens, the card, `coalition.toml`, the certificate, and policies. They report who
can read the files, whether the files are valid, and whether the files agree with each other. One more check finds
assets that were published to partners only because they matched a wildcard pattern.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from comity.attestation.authority.epochs import compute_quorum_size
from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES, NEWEST_EDITION
from comity.node.client.audit_mode_file import read_audit_mode_patterns
from comity.node.client.expiry_schemas import RENEWAL_WINDOW_S
from comity.node.client.key_transport import import_crypto_module
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.node.clock import DAY_S
from comity.node.coalition.cards import read_card
from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch, find_node_certificate
from comity.node.coalition.epoch_view import get_epoch_policies
from comity.node.coalition.file_verification import verify_coalition_file
from comity.node.coalition.governance_files import read_policy
from comity.node.coalition.memberships import find_unavailable_alternative, list_active_memberships
from comity.node.coalition.name_warnings import check_epoch_policies
from comity.node.coalition.next_epoch_drafts import get_ballot_key
from comity.node.maintenance.doctor_edition import build_edition_finding
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_ok_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.maintenance.key_renewal import has_dropped_key
from comity.node.messages.commands import INSTALL_NODE_COMMAND
from comity.node.messages.escaping import quote_for_shell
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
from comity.node.node_dir.remembered_devices import is_confirmed, load_remembered_devices
from comity.node.node_dir.sealing_secrets import build_sealing_backup_files, read_current_sealing_secret
from comity.node.node_dir.secret_files import read_bearer_token, read_secret
from comity.node.node_dir.tokens import read_tokens
from comity.node.node_dir.wildcard_copies import WildcardCopy
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.decision_inputs.editions import select_engine
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.toml_values import format_utc_timestamp

WILDCARD_COPY_BYTES_MAX: Final = 65_536
"""Maximum size of the file that tracks a published copy. It contains one asset name, two paths, and the data classes.
"""


def check_directory_access(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the node directory exists and that only the current user can read it."""
    node_directory = context.home
    if not node_directory.path.is_dir() or (
        os.access(node_directory.path, os.R_OK | os.X_OK) and node_directory.is_unused()
    ):
        text = (
            f"There is no node directory at {node_directory.path}. If your node directory is elsewhere, specify it"
            " with --home. If it was lost, restore it from a backup. Run the following command only to"
            " create a new node:"
        )
        return [
            build_error_finding(
                "home", text, f"comity node init --member DOMAIN {node_directory.quoted_path}"
            )
        ]
    if not os.access(node_directory.path, os.R_OK | os.X_OK):
        owner = f"#{node_directory.path.stat().st_uid}"
        text = (
            f"The current user can't read {node_directory.path}. Run both the node and this command as the"
            f" directory's owner (user {owner})."
        )
        return [
            build_error_finding(
                "home", text, f"sudo -u '{owner}' comity node doctor --home {node_directory.quoted_path}"
            )
        ]
    context.is_home_readable = True
    try:
        node_directory.require_private()
    except ConfigError as exc:
        restore_command = f"comity node restore BACKUP {node_directory.quoted_path} --organization-key FILE"
        fix_command = (
            f"chmod -R go= {node_directory.quoted_path}"
            if isinstance(exc, InsecurePermissionsError)
            else restore_command
        )
        if not node_directory.tokens.exists():
            fix_command = f"mkdir -m 700 {quote_for_shell(node_directory.tokens)}"
        return [build_error_finding("home", exc, fix_command)]
    return [build_ok_finding("home", f"{node_directory.path} is accessible only to its owner.")]


def check_settings(context: DoctorContext) -> list[DoctorFinding]:
    try:
        context.config = config = read_config(context.home.config)
    except ConfigError as exc:
        return [
            build_error_finding("settings", exc, f"comity config check --home {context.home.quoted_path}")
        ]
    text = (
        f"{context.home.config.name} is valid (node: {config.node}, listen address:"
        f" {config.listen or 'none'})."
    )
    return [build_ok_finding("settings", text)]


def check_keys(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Check that the keys needed to run the node exist, are private, and match their public key files."""
    problems: list[DoctorFinding] = []
    for name in (
        NODE_KEY,
        TRANSPORT_KEY,
        *(key_path.stem for key_path in context.home.list_ballot_key_paths()),
    ):
        path = context.home.get_key_path(name)
        try:
            context.keys[name] = load_key(path).public_key
        except ConfigError as exc:
            recovery_command = (
                f"comity key lost node --home {context.home.quoted_path} --organization-key FILE"
            )
            if name.startswith(BALLOT_KEY):
                recovery_command = (
                    f"mv {quote_for_shell(path)} {quote_for_shell(path.with_suffix('.damaged'))}"
                )
            fix_command = (
                f"chmod 600 {quote_for_shell(path)}"
                if isinstance(exc, InsecurePermissionsError)
                else recovery_command
            )
            if path.exists() and not os.access(path, os.R_OK):
                # The key was written by a command that ran as another user, such as root.
                fix_command = f"sudo chown --reference {context.home.quoted_path} {quote_for_shell(path)}"
            problems.append(build_error_finding("keys", exc, fix_command, about=name))
    yield from problems
    if not problems:
        yield build_ok_finding("keys", "The node key and the transport key are present and private.")


def check_organization_key(context: DoctorContext) -> list[DoctorFinding]:
    """Warn if the organization key is stored unencrypted in the node directory. A running node never needs it."""
    path = context.home.get_key_path(ORGANIZATION_KEY)
    if not path.exists():
        return [_check_saved_key_address(context.home)]
    if has_dropped_key(context.home):
        text = (
            "The node directory still contains an organization key that has been removed from all of your"
            " coalitions."
        )
        return [build_warning_finding("organization_key", text, f"rm {quote_for_shell(path)}")]
    try:
        encrypted = is_encrypted(path)
    except ConfigError as exc:
        return [build_error_finding("organization_key", exc, f"chmod 600 {quote_for_shell(path)}")]
    if encrypted:
        return [
            build_ok_finding(
                "organization_key", "The organization key is stored in the node directory and is encrypted."
            )
        ]
    text = (
        "The organization key is stored unencrypted in the node directory, so anyone who copies it can sign"
        " for your organization. A running node never needs this key. Move it elsewhere, and pass"
        " --organization-key FILE to the commands that need it."
    )
    return [build_warning_finding("organization_key", text, f"mv {quote_for_shell(path)} DIRECTORY")]


def _check_saved_key_address(home: NodeDirectory) -> DoctorFinding:
    """Check the saved `pkcs11:` or `command:` address of an organization key that is kept on a signing device.

    It isn't an error if no address is saved. The check never contacts the device.
    """
    recovery_command = f"comity key show ADDRESS --remember --home {home.quoted_path}"
    try:
        entry = (
            load_remembered_devices(home).get(read_card(home.card).organization_key)
            if home.devices.exists()
            else None
        )
    except ConfigError as exc:
        return build_warning_finding("organization_key", str(exc), recovery_command)
    if entry is None:
        return build_ok_finding(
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
    return build_ok_finding("organization_key", text)


def check_tokens(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the local API tokens, and the secrets referenced by the settings, exist and are private."""
    try:
        read_tokens(context.home)
    except ConfigError as exc:
        fix_command = (
            f"chmod -R go= {quote_for_shell(context.home.tokens)}"
            if isinstance(exc, InsecurePermissionsError)
            else context.start_command
        )
        return [build_error_finding("tokens", exc, fix_command)]
    config = context.config
    folder = context.home.path
    try:
        if config is not None:
            read_secret(folder, config.notify_secret_file)
            read_bearer_token(folder, config.openlineage_token_file)
    except ConfigError as exc:
        return [
            build_error_finding(
                "tokens", f"The node can't start without a secret that node.toml references: {exc}"
            )
        ]
    return [build_ok_finding("tokens", "Each role has an API token.")]


def check_card(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the node's public card has the same names and keys as the node directory."""
    restore_command = f"tar xf BACKUP -C {context.home.quoted_path} card.toml"
    try:
        on_card = read_card(context.home.card)
    except ConfigError as exc:
        return [build_error_finding("card", exc, restore_command)]
    config = context.config
    mismatches: list[str] = []
    # Renewing again resumes an interrupted renewal. Restoring can't help, because backups don't contain the node key.
    fix_command = context.renew_command
    if NODE_KEY in context.keys and on_card.node_key != context.keys[NODE_KEY]:
        mismatches.append("The node key on the card doesn't match the one in keys/.")
    if TRANSPORT_KEY in context.keys and on_card.transport_key != context.keys[TRANSPORT_KEY].value:
        mismatches.append("The transport key on the card doesn't match the one in keys/.")
        fix_command = f"rm {quote_for_shell(context.home.get_key_path(TRANSPORT_KEY))} && {fix_command}"
    if config is not None and (on_card.member, on_card.node) != (config.member, config.node):
        mismatches.append(f"The card is for {on_card.node}, but node.toml is for {config.node}.")
        fix_command = restore_command
    if mismatches:
        return [build_error_finding("card", " ".join(mismatches), fix_command)]
    if not on_card.addresses:
        return [
            build_ok_finding(
                "card",
                "The card matches the keys. It lists no address, so this node makes only outbound"
                " connections.",
            )
        ]
    return [build_ok_finding("card", f"The card matches the keys and lists {', '.join(on_card.addresses)}.")]


# Coalition checks


def check_coalition_file(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the coalition file exists, that its first epoch is fully signed, and that all records verify."""
    path = context.home.coalition
    if not path.exists():
        text = (
            f"{path} is missing."
            if context.home.has_multiple_coalitions
            else "The node doesn't belong to any coalition yet."
        )
        return [build_error_finding("coalition", text, context.join_command)]
    try:
        file = read_coalition_file(path)
        _, status = verify_coalition_file(file)
    except ConfigError as exc:
        return [build_error_finding("coalition", exc, context.join_command)]
    if not file.epochs:
        text = (
            f"The first epoch of {file.name} is still missing signatures from {', '.join(status.unsigned)}."
        )
        return [
            build_error_finding(
                "coalition", text, f"comity coalition sign FILE --home {context.home.quoted_path}"
            )
        ]
    context.file, context.epoch = file, status.epoch
    newest = len(file.epochs) - 1
    if status.missing:
        text = f"The coalition file for {file.name} is missing {', '.join(status.missing)}."
        return [build_warning_finding("coalition", text, context.join_command)]
    draft_text = f" Epoch {newest + 1} is awaiting signatures." if file.draft is not None else ""
    return [
        build_ok_finding(
            "coalition", f"{file.name} is at epoch {newest}, and all records passed verification.{draft_text}"
        )
    ]


def check_membership(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the latest epoch lists this organization with the key that is on its card."""
    file = context.file
    config = context.config
    if file is None or config is None:
        return [build_skipped_finding("membership", "Requires valid settings and an established coalition.")]
    body = decode_epoch(file.epochs[-1])
    member = file.current_members.get(config.member)
    if member is None:
        text = (
            f"{config.member} is not a member in epoch {len(file.epochs) - 1}. Send this node's card to an"
            " existing member, who can admit your organization by running:"
        )
        return [build_error_finding("membership", text, "comity coalition admit CARD --out FILE")]
    try:
        key = read_card(context.home.card).organization_key
    except ConfigError:
        return [build_skipped_finding("membership", "Requires a valid card.")]
    if key not in member.keys:
        text = "The coalition doesn't list the organization key that is on this node's card."
        return [build_error_finding("membership", text, context.renew_command)]
    if _lacks_ballot_key(context, file, config):
        text = (
            f"No node of {config.member} can take part in ballots, because the epoch lists a key that this"
            " node no longer has, and this node's certificate predates the epoch. Renew the certificate, then"
            " restart the node."
        )
        return [build_warning_finding("membership", text, context.renew_command)]
    # An epoch specifies a quorum only if it is higher than the default for that number of members.
    votes = max(body.quorum, compute_quorum_size(len(body.members)))
    text = (
        f"{config.member} is a member of a coalition of {len(body.members)}. Votes required for a decision:"
        f" {votes}."
    )
    return [build_ok_finding("membership", text)]


def _lacks_ballot_key(context: DoctorContext, file: CoalitionFile, config: Config) -> bool:
    """Check whether the organization lacks a node key with which it can vote on configuration changes."""
    epoch = context.epoch
    member = config.member
    listed_key = get_ballot_key(decode_epoch(file.epochs[-1]), member)
    node_key = context.keys.get(NODE_KEY)
    known = {node.key for entry in file.members if entry.id == member for node in entry.nodes}
    known |= {key for name, key in context.keys.items() if name.startswith(BALLOT_KEY)}
    if epoch is None or node_key is None or listed_key in {None, node_key, *known}:
        return False
    record = find_node_certificate(file.get_records_by_kind("node_certificate"), config.node, node_key)
    return record is None or not epoch.can_sign_ballot(
        member, compute_key_id(node_key), record.header.key, record
    )


def check_certificate(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the node's certificate matches its keys, is currently valid, and doesn't expire soon."""
    file = context.file
    config = context.config
    if file is None or config is None or not {NODE_KEY, TRANSPORT_KEY} <= context.keys.keys():
        return [
            build_skipped_finding(
                "certificate", "Requires valid settings, valid keys, and an established coalition."
            )
        ]
    is_known = context.home.get_key_path(ORGANIZATION_KEY).exists() or context.home.devices.exists()
    key = "" if is_known else " --organization-key FILE"
    sign_command = f"comity coalition sign --home {context.home.quoted_path}{key}"
    renew_command = f"comity renew --home {context.home.quoted_path}{key}"
    try:
        record = find_node_certificate(file.records, config.node, context.keys[NODE_KEY], context.clock.now())
        body = decode_body(record, NodeCertificate) if record is not None else None
    except DecodeError as exc:
        return [build_error_finding("certificate", exc, sign_command)]
    if record is None or body is None:
        return [
            build_error_finding(
                "certificate",
                f"There is no certificate for {config.node} that matches this node's key.",
                sign_command,
            )
        ]
    now = context.clock.now()
    days_left = (body.not_after - now) // DAY_S
    keys = file.get_member_keys(config.member)
    if keys and record.header.key not in map(compute_key_id, keys):
        text = (
            "The organization key that signed the node's certificate has been removed, so this node's votes"
            " are ignored."
        )
        return [build_error_finding("certificate", text, context.renew_command)]
    if body.transport_key != context.keys[TRANSPORT_KEY].value:
        return [
            build_error_finding(
                "certificate",
                "The certificate was issued for a different transport key than the one in keys/.",
                sign_command,
            )
        ]
    if not body.not_before <= now < body.not_after:
        text = (
            f"The certificate is valid from {format_utc_timestamp(body.not_before)} to"
            f" {format_utc_timestamp(body.not_after)}, but the"
            f" current time is {format_utc_timestamp(now)}."
        )
        return [build_error_finding("certificate", text, renew_command)]
    if body.not_after - now <= min(RENEWAL_WINDOW_S, (body.not_after - body.not_before) // 2):
        text = f"The certificate expires on {format_utc_timestamp(body.not_after)} (days remaining: {days_left})."
        return [build_warning_finding("certificate", text, renew_command)]
    return [
        build_ok_finding(
            "certificate",
            f"The certificate matches the keys and is valid until {format_utc_timestamp(body.not_after)}.",
        )
    ]


def check_evaluation_engine(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the current epoch accepts one of this version's evaluation engines, and warn if it is an old one."""
    if context.file is None:
        return [build_skipped_finding("engine", "Requires an established coalition.")]
    accepted = decode_epoch(context.file.epochs[-1]).engines
    if any(digest in ENGINES for digest in accepted):
        engine, edition = select_engine(accepted, ENGINES)
        if edition < NEWEST_EDITION:
            return [
                build_edition_finding(context, edition, has_partners=len(context.file.current_members) > 1)
            ]
        text = f"The node uses evaluation engine {engine.hex()[:16]}, which the current epoch accepts."
        return [build_ok_finding("engine", text)]
    listed, known = (", ".join(digest.hex()[:16] for digest in engines) for engines in (accepted, ENGINES))
    problem = (
        f"This node's votes are ignored, because the coalition accepts only the evaluation engines {listed},"
        f" and this version of Comity provides {known}."
    )
    problem += " Install a version with an accepted engine from Comity's source directory."
    return [build_error_finding("engine", problem, INSTALL_NODE_COMMAND)]


def check_policies(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Check the active policies for problems, as part of `comity node doctor`.

    The check warns in these cases:

    - A policy entry can never match an asset.
    - A policy names an observer that isn't a member. An observer is an organization whose failed checks also count
      against other members' assets.
    - A policy requires sealing, but this node is unable to seal data.
    """
    if context.file is None:
        yield build_skipped_finding("policies", "Requires an established coalition.")
        return
    newest = context.file.epochs[-1]
    names = context.file.current_members
    try:
        active_policies = get_epoch_policies(context.file, newest)
        warnings = [
            f"{epoch_warning['file']}: {epoch_warning['message']}"
            for epoch_warning in check_epoch_policies(context.file, newest)
        ]
    except (ConfigError, DecodeError) as exc:
        yield build_error_finding("policies", exc, "comity coalition show --full")
        return
    warnings += [
        f"policy {name}: the observer {observer} is not a member"
        for name, policy in active_policies.items()
        for observer in policy.observers
        if observer not in names
    ]
    if warnings:
        yield build_warning_finding(
            "policies", "; ".join(warnings), "comity policy publish POLICY --out FILE"
        )
    else:
        yield build_ok_finding(
            "policies",
            f"Active policies: {len(active_policies)}. They refer only to existing members, and every entry can match.",
        )
    if any(policy.sealed for policy in active_policies.values()):
        try:
            import_crypto_module()
            build_sealing_backup_files(context.home, renew=False)
            read_current_sealing_secret(context.home)
        except ConfigError as exc:
            yield build_warning_finding(
                "policies", f"A policy requires sealing, but this node can't seal data: {exc}", about="sealed"
            )


def check_unpublished_policy(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Warn if the project's policy in the current directory differs from the organization's active policy."""
    path = Path(RULES_FOLDER, POLICY_FILE)
    if context.file is None or len(context.file.current_members) > 1 or not path.is_file():
        return
    # The file may be the policy of another single-member coalition, and publishing it here would replace this one's.
    if find_unavailable_alternative(context.home, context.file.coalition, has_partners=False):
        return
    try:
        active_policies = list(get_epoch_policies(context.file, context.file.epochs[-1]).values())
        for other in list_active_memberships(context.home) if context.home.has_multiple_coalitions else ():
            if len(other.file.current_members) == 1:
                active_policies += get_epoch_policies(other.file, other.file.epochs[-1]).values()
        edited = read_policy(path).policy
    except (ConfigError, DecodeError) as exc:
        yield build_warning_finding("policies", str(exc), f"comity policy lint {path}")
        return
    if not any(map(edited.is_same_as, active_policies)):
        text = (
            f"{path} or its rules file differs from the active policy. Edits take effect only after you"
            " publish them."
        )
        yield build_warning_finding("policies", text, "comity policy publish")


def check_audit_mode(context: DoctorContext) -> list[DoctorFinding]:
    """Warn about assets that are in audit mode, in case someone has forgotten that no policy is enforced on them."""
    try:
        audit_mode = read_audit_mode_patterns(context.home.path)
    except ConfigError as exc:
        return [
            build_error_finding("observation", exc, f"rm {quote_for_shell(context.home.audit_mode_file)}")
        ]
    if audit_mode.patterns:
        text = f"Audit mode is on for {audit_mode.describe()}, so policies are not enforced for those assets."
        return [build_warning_finding("observation", text, "comity audit-mode report")]
    return [build_ok_finding("observation", "Audit mode is off, so policies are enforced for all assets.")]


FILE_CHECKS: Final = (
    check_settings,
    check_keys,
    check_organization_key,
    check_tokens,
    check_card,
    check_audit_mode,
)
COALITION_CHECKS: Final = (
    check_coalition_file,
    check_membership,
    check_certificate,
    check_evaluation_engine,
    check_policies,
    check_unpublished_policy,
)


def check_wildcard_publishing(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Warn about assets that were published to partners only because they match a wildcard in the `publish` list."""
    has_warned = False
    for path in sorted(context.home.wildcard_copies.glob("*.json")):
        try:
            note = msgspec.json.decode(read_file(path, WILDCARD_COPY_BYTES_MAX)[0], type=WildcardCopy)
        except (ConfigError, msgspec.DecodeError) as exc:
            has_warned = True
            yield build_warning_finding(
                "published", f"{path}, which tracks a copy published to partners, is corrupted: {exc}"
            )
            continue
        if note.is_removed:
            continue
        has_warned = True
        classes = f" (data class {', '.join(note.data_classes)})" if note.data_classes else ""
        text = (
            f"Partners can read {note.copy}{classes}, because the asset matches the wildcard"
            f" {note.wildcard!r} in `publish`. If this is intended, list the asset by name in `publish` and"
            " materialize it again. If not, remove the wildcard from `publish` and delete the copy."
        )
        if note.is_remote:
            text += (
                f" This check can't inspect that location, so after you delete the copy, also delete {path}"
            )
        yield build_warning_finding("published", text, about=note.asset)
    if not has_warned:
        yield build_ok_finding(
            "published", "No assets have been published to partners through a wildcard in `publish`."
        )

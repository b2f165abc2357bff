"""Records and confirms a restore from backup, and reports what is on hold until it is confirmed.

Filter lists and credentials are put on hold because they may have changed after the backup. The doctor also reports
them. These functions work whether or not the node is running.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final, Literal

import msgspec

from comity.attestation.authority.signing import compute_key_id
from comity.attestation.bundles.engine_ids import ENGINES
from comity.attestation.policy.count_lint import list_rule_obligations
from comity.attestation.policy.vocabulary import PolicyNames
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.client.share_schemas import Share
from comity.node.coalition.cards import read_card
from comity.node.coalition.memberships import JoinedCoalition, list_memberships
from comity.node.core.restored_credentials import (
    RestoreEntry,
    RevocationsByKey,
    find_unconfirmed_restore,
    index_revocations_by_key,
    infer_revocation_status,
)
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_ok_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.config import Config, read_config
from comity.node.node_dir.node_directory import ORGANIZATION_KEY, NodeDirectory
from comity.node.node_dir.restore_history import (
    describe_restore,
    format_confirm_command,
    read_restores,
    write_restores,
)
from comity.node.node_dir.share_state import read_shares
from comity.node.signing.context import now
from comity.node.signing.credentials import generate_sequence_number
from comity.node.store.history import open_history
from comity.protocol.bodies.governance import Credential, Suspension
from comity.protocol.decision_inputs.editions import Edition
from comity.protocol.decision_inputs.value_obligations import LIST_FILTERS
from comity.protocol.errors import ComityError
from comity.protocol.serialization.name_escaping import AssetName, unescape_asset_names
from comity.protocol.serialization.toml_values import format_utc_timestamp
from comity.protocol.serialization.verified import VerifiedRecord

_POOLING_HISTORY_LOST_MESSAGE: Final = (
    "The history of earlier responses to pooled queries has been lost. Run `comity offer` to see how to"
    " continue."
)
_COLUMN_CLASSES_LOST_MESSAGE: Final = (
    "A table that was written after the backup may contain classified data that its restored record doesn't"
    " list. Rematerialize such tables before you export from them. If an incremental dbt model or its upstream"
    " models were edited after the backup, run dbt with --full-refresh. For a snapshot, drop its table, or"
    " classify the affected columns in the policy."
)
_CODE_REVIEWS_LOST_MESSAGE: Final = (
    " Earlier code reviews, and authorship records signed by people, are no longer valid in that coalition"
    " and must be signed again."
)


@dataclass(frozen=True, slots=True)
class AffectedCredential:
    """A credential that the operator needs to review after a restore."""

    credential: str
    subject: str
    coalition: str
    state: Literal["waits", "revoked", "suspended"]


@dataclass(frozen=True, slots=True)
class RestoreReport:
    """What an operator needs to review after a node is restored from a backup.

    Some items are on hold, which means that they can't be used until the operator confirms the restore.

    Attributes:
        lists: The filter lists that are on hold until they are recorded again, even after the confirmation.
        credentials: The credentials that are on hold.
        taken_back: The credentials whose signed revocation or suspension was lost in the restore. Only this node still
            treats them as revoked or suspended.
        undone: Messages describing the changes that may have been lost.
        shares: The shares with partners that are on hold.
    """

    lists: list[str] = field(default_factory=list[str])
    credentials: list[AffectedCredential] = field(default_factory=list[AffectedCredential])
    taken_back: list[AffectedCredential] = field(default_factory=list[AffectedCredential])
    undone: list[str] = field(default_factory=list[str])
    shares: list[Share] = field(default_factory=list[Share])


def record_restore(home: NodeDirectory, backup: int, set_back: tuple[str, ...] = ()) -> None:
    """Record that a node directory was just restored and given a new key. `backup` is the backup's timestamp.

    Raises:
        `ConfigError`: if the card can't be read, or the restore can't be saved.
    """
    key = compute_key_id(read_card(home.card).node_key).hex()
    write_restores(
        home,
        [*read_restores(home), RestoreEntry(backup, now(), generate_sequence_number(), key, 0, set_back)],
    )


def confirm_restore(home: NodeDirectory) -> bool:
    """Confirm the last restore, so that the credentials from before it are valid again.

    Return whether there was an unconfirmed restore.

    Raises:
        `ConfigError`: if the confirmation can't be saved.
    """
    restores = read_restores(home)
    if (last := find_unconfirmed_restore(restores)) is not None:
        write_restores(home, [*restores[:-1], msgspec.structs.replace(last, confirmed=now())])
    return last is not None


def build_restore_report(home: NodeDirectory) -> RestoreReport:
    """Find the filter lists and credentials that are on hold after a restore, in all of a node's coalitions.

    This raises `ConfigError` or `StoreError` if the settings, all of the coalition files, or a list's version can't be
    read.
    """
    restores = read_restores(home)
    if not restores:
        return RestoreReport()
    config = read_config(home.config)
    last = find_unconfirmed_restore(restores)
    record_sets = list[tuple[JoinedCoalition, RecordSet]]()
    read_errors = list[str]()
    for membership in list_memberships(home):
        try:
            record_sets.append((membership, _load_record_set(membership, config)))
        except ComityError as exc:
            read_errors.append(
                f"The lists and credentials for {membership.file.name} could not be listed:"
                f" {str(exc).removesuffix('.')}."
            )
    revocations = index_revocations_by_key((record_set for _, record_set in record_sets), config.member)
    present = [
        (coalition, record_set) for coalition, record_set in record_sets if coalition.summary.part == "member"
    ]
    affected = [
        AffectedCredential(record.id.hex(), record.body.subject, coalition.file.name, state)
        for coalition, record_set in present
        for record in record_set.list_by_type(Credential)
        if record.member == config.member
        and (state := _get_credential_state_after_restore(restores, revocations, record_set, record))
    ]
    affected.sort(key=lambda credential: (credential.subject, credential.coalition))
    taken_back = [credential for credential in affected if credential.state != "waits"]
    names = {name for _, record_set in present for name in _iter_filter_list_ids(record_set, config.member)}
    lists = _find_lists_on_hold([coalition for coalition, _ in record_sets], config, restores[-1], names)
    if last is None:
        return RestoreReport(lists, taken_back=taken_back)
    rules = [
        (
            f"{coalition.file.name} is using the rules from epoch {record_set.epoch.number}"
            f" ({format_utc_timestamp(record_set.epoch.body.started)}). Republish any changes that you made after that."
        )
        + (_CODE_REVIEWS_LOST_MESSAGE if record_set.edition >= Edition.FOURTH else "")
        for coalition, record_set in present
        if len(record_set.epoch.members) == 1 and record_set.epoch.body.started <= last.at
    ]
    return RestoreReport(
        lists,
        [credential for credential in affected if credential.state == "waits"],
        taken_back,
        [
            describe_restore(last),
            *rules,
            *read_errors,
            _COLUMN_CLASSES_LOST_MESSAGE,
            *([_POOLING_HISTORY_LOST_MESSAGE] if any(home.pooling.glob("*.offer")) else []),
        ],
        [
            replace(share, partitioning=None)
            for coalition in home.list_coalitions()
            for share in read_shares(coalition).values()
            if share.to
        ],
    )


def _load_record_set(membership: JoinedCoalition, config: Config) -> RecordSet:
    """Load a coalition's rules and this organization's credentials into an in-memory record set.

    Any revocations and suspensions of those credentials are loaded too.
    """
    file = membership.file
    record_set = RecordSet(ENGINES, validates=False)
    for epoch in file.epochs:
        record_set.adopt_epoch(epoch, None, file.get_records_by_kind("commit"))
    record_set.admit(record for record in file.records if record.header.kind != "epoch")
    path = membership.home.resolve_store_path(config.store)
    if path.exists():
        with open_history(path, record_set.epoch.coalition) as store:
            own = {
                r.id: r
                for r in store.list_governance_records("credential")
                if r.header.member == config.member
            }
            adverse = store.list_governance_records("revocation", "suspension")
            against = (record for record in adverse if not own.keys().isdisjoint(record.header.subject))
            rules = store.list_governance_records("taxonomy", "policy")
            record_set.admit(record.to_signed_record() for record in (*rules, *own.values(), *against))
    return record_set


def _get_credential_state_after_restore(
    restores: Sequence[RestoreEntry],
    revocations: RevocationsByKey,
    record_set: RecordSet,
    record: VerifiedRecord[Credential],
) -> Literal["", "waits", "revoked", "suspended"]:
    """Return a credential's status after a restore from backup, or an empty string if it is unaffected.

    The status `waits` means that the credential is unusable until the operator confirms the restore. The other statuses
    are `revoked` and `suspended`.
    """
    links = get_credential_chain(record.id, record_set)
    at = now()
    last = find_unconfirmed_restore(restores)
    against = [
        adverse.body
        for link in links
        for adverse, target in revocations.get(link.body.key, ())
        if target.id == link.id
    ]
    expires_at = record.body.not_after
    if at >= expires_at or any(
        not isinstance(body, Suspension) or body.until >= expires_at for body in against
    ):
        return ""
    if state := infer_revocation_status(restores, revocations, record_set, record, at):
        return state
    return "waits" if last is not None and any(map(last.needs_confirmation, links)) else ""


def _iter_filter_list_ids(record_set: RecordSet, member: str) -> Iterator[str]:
    """Yield the full asset IDs of the filter lists that a coalition's policies refer to."""
    if (governance := record_set.get_governance()) is None:
        return
    for bundle in governance.policies:
        for entry in list_rule_obligations(bundle.policy.rules, PolicyNames.from_policy(bundle.policy, None)):
            if entry.obligation.code in LIST_FILTERS:
                yield AssetName.from_user_input(
                    str(entry.obligation.parameters.get("list")), member, record_set.domains
                ).id


def _find_lists_on_hold(
    coalitions: Sequence[JoinedCoalition], config: Config, last: RestoreEntry, lists: set[str]
) -> list[str]:
    """Return the filter lists that have a version but haven't been materialized since the restore."""
    is_new: dict[str, bool] = {}
    if not lists:
        return []
    for membership in coalitions:
        if (path := membership.home.resolve_store_path(config.store)).exists():
            with open_history(path, membership.file.coalition or b"") as store:
                for asset, version in store.read_latest_versions().items():
                    if asset in lists and (record := store.find(version)) is not None:
                        is_new[asset] = is_new.get(asset, False) or last.is_before_record(
                            record.to_signed_record()
                        )
    return sorted(asset for asset, is_renewed in is_new.items() if not is_renewed)


def format_revocation_command(home: NodeDirectory, affected: AffectedCredential) -> str:
    """Return the command that revokes or suspends a credential again, after a restore lost the original record.

    The record must be signed again so that partners receive it and audit reports include it.
    """
    if affected.state == "suspended":
        return f"comity agent suspend {quote_for_shell(affected.subject)} --home {home.quoted_path}"
    options = f"--coalition {quote_for_shell(affected.coalition)} --home {home.quoted_path}"
    if not (home.get_key_path(ORGANIZATION_KEY).exists() or home.devices.exists()):
        options += " --organization-key FILE"
    return f"comity credential revoke {affected.credential[:16]} {options}"


def check_restore(context: DoctorContext) -> Iterator[DoctorFinding]:
    """Run the doctor check that warns about an unconfirmed restore and everything that it has put on hold."""
    home = NodeDirectory(context.home.path)
    pending = None
    with suppress(ComityError):
        pending = build_restore_report(home)
    if pending is None:
        yield build_skipped_finding("restore", "Requires readable coalition files and stores.")
        return
    command = format_confirm_command(home)
    if pending.undone:
        yield build_warning_finding("restore", " ".join(pending.undone), command)
    for name in map(unescape_asset_names, pending.lists):
        text = "This list may be out of date after the restore, so steps that rely on it are refused."
        yield build_warning_finding("restore", f"{text} Materialize, adopt, or import it again.", about=name)
    for credential in (*pending.credentials, *pending.taken_back):
        label = f"credential {credential.credential[:16]} in {credential.coalition}"
        if credential.state == "waits":
            text = (
                f"The {label} may have been revoked or suspended after the backup was taken. It is on hold"
                " until you reissue it or confirm the restore."
            )
            yield build_warning_finding("restore", text, command, about=credential.subject)
        else:
            text = (
                f"This node treats the {label} as {credential.state}, but the record of that change was lost"
                " in that coalition."
            )
            yield build_warning_finding(
                "restore", text, format_revocation_command(home, credential), about=credential.subject
            )
    if pending == RestoreReport():
        yield build_ok_finding("restore", "Nothing is on hold because of a restore.")

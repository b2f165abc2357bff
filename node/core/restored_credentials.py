"""Determines which credentials a node must distrust after it has been restored from a backup.

A backup lacks the revocations and suspensions that were signed after it was taken. The node compensates in two ways:

- Each partner sends back the lost revocations and suspensions from the coalition that it shares with the node. The node
  applies them in its other coalitions too. It can't sign new copies for those coalitions, because that requires the
  organization key.
- The node can't know what else was lost, so the credentials of people and agents are unusable until the operator
  confirms them.

`comity.node.derived_state.unconfirmed_restore` refuses the requests that depend on an unconfirmed credential, or on a
filter list from before the restore.

Spec: docs/spec/crossing.md section 6.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Literal, TypeAlias

import msgspec

from comity.attestation.evaluation.adverse import is_effective_revocation
from comity.attestation.evaluation.reporting_rights import collect_author_credentials
from comity.attestation.evaluation.reviews import is_unexpired_code_statement
from comity.attestation.state_machines.record_set import RecordSet
from comity.attestation.state_machines.supporting_records import get_credential_chain
from comity.node.core.coalitions import BaseCore
from comity.node.store.state_rows import RestoredCredentialRow
from comity.protocol.bodies.governance import Credential, PublicKey, Revocation, Suspension
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.verified import VerifiedRecord, has_body_type

_KEY_COMPROMISE_REASONS: Final = ("key_stolen", "key_lost")
"""The revocation reasons that apply to every credential of a key, in every coalition."""
_CREDENTIAL_RECORD_KINDS: Final = ("credential", "revocation", "suspension")

_RevocationOrSuspension: TypeAlias = VerifiedRecord[Revocation | Suspension]
RevocationStatus: TypeAlias = Literal["", "revoked", "suspended"]
RevocationsByKey: TypeAlias = dict[
    PublicKey, list[tuple[_RevocationOrSuspension, VerifiedRecord[Credential]]]
]
"""Revocations and suspensions, each paired with the credential that it targets, keyed by that credential's key."""


class RestoreEntry(msgspec.Struct, frozen=True):
    """The details of one restore of a node directory from a backup. Times are Unix timestamps in seconds.

    Attributes:
        backup: when the backup was started.
        number: a credential sequence number. Every credential issued after the restore has a higher one.
        key: the hex ID of the new key that the node got during the restore.
        confirmed: when the operator confirmed that the restored filter lists and credentials are current, or 0 until
            then.
        set_back: empty for an ordinary restore. If the entry instead describes a disk that was reverted to an earlier
            state, this lists the names of the logs that revealed the problem.
    """

    backup: int
    at: int
    number: int = 0
    key: str = ""
    confirmed: int = 0
    set_back: tuple[str, ...] = ()

    def is_before_record(self, record: SignedRecord) -> bool:
        """Check whether this restore happened before `record` (a credential or a version) was signed."""
        header = record.header
        return (header.at, header.number) > (self.at, self.number) or header.key.hex() == self.key

    def needs_confirmation(self, credential: VerifiedRecord[Credential]) -> bool:
        """Check whether a credential belongs to a person or an agent, and was issued before this restore."""
        return credential.body.subject_kind != "automation" and not self.is_before_record(credential.record)


def find_unconfirmed_restore(restores: Sequence[RestoreEntry]) -> RestoreEntry | None:
    """Return the node's latest restore from backup if the operator has not confirmed it, and otherwise `None`.

    Earlier restores are not checked, because confirming the latest one confirms them too.
    """
    return restores[-1] if restores and not restores[-1].confirmed else None


def index_revocations_by_key(coalitions: Iterable[RecordSet], member: str) -> RevocationsByKey:
    """Collect the revocations and suspensions of an organization's credentials, keyed by the credential's key."""
    by_key: RevocationsByKey = {}
    for record_set in coalitions:
        own_credentials = {
            record.id: record for record in record_set.list_by_type(Credential) if record.member == member
        }
        for record in record_set.list_adverse_records(own_credentials):
            if not (has_body_type(record, Revocation) or has_body_type(record, Suspension)):
                continue
            for target in (own_credentials[i] for i in record.header.subject if i in own_credentials):
                if is_effective_revocation(
                    record, target, collect_author_credentials([target], record_set.get), None
                ):
                    by_key.setdefault(target.body.key, []).append((record, target))
    return by_key


def infer_revocation_status(
    restores: Sequence[RestoreEntry],
    revocations: RevocationsByKey,
    record_set: RecordSet,
    credential: VerifiedRecord[Credential],
    now: int,
) -> RevocationStatus:
    """Infer whether a credential should count as revoked or suspended after a restore from backup.

    The restore may have lost the record that revoked the credential. This function therefore looks for revocations and
    suspensions of other credentials with the same key. If the node still has such a record for the credential itself,
    there is nothing to infer, and the result is an empty string.

    Returns `revoked`, `suspended`, or an empty string. A revocation takes precedence, and expired suspensions are
    ignored.
    """
    state: RevocationStatus = ""
    for link in _iter_credential_and_predecessors(record_set, credential):
        for record, target in revocations.get(link.body.key, ()):
            if isinstance(record.body, Suspension) and now >= record.body.until:
                continue
            if target.id == credential.id:
                return ""
            if _applies_to_credential(restores, record, target, link, is_earlier=link is not credential):
                is_revoked = state == "revoked" or isinstance(record.body, Revocation)
                state = "revoked" if is_revoked else "suspended"
    return state


def _iter_credential_and_predecessors(
    record_set: RecordSet, credential: VerifiedRecord[Credential]
) -> Iterator[VerifiedRecord[Credential]]:
    """Yield a credential, followed by the earlier credentials that it replaced when the node's key changed.

    Only automation credentials have such predecessors. A restore from backup reissues them for the node's new key.
    """
    yield credential
    while credential.body.subject_kind == "automation" and credential.body.previous:
        before = record_set.get(credential.body.previous, Credential)
        if before is None or before.body.key == credential.body.key:
            return
        yield (credential := before)


def _applies_to_credential(
    restores: Sequence[RestoreEntry],
    record: _RevocationOrSuspension,
    target: VerifiedRecord[Credential],
    link: VerifiedRecord[Credential],
    *,
    is_earlier: bool,
) -> bool:
    """Check whether, after a restore, revoking or suspending one credential also affects another with the same key.

    The other credential can be affected only if it predates the last restore and is not newer than the revocation or
    suspension. If so, it is affected in either of these cases:

    - The key was reported as stolen or lost, and has not been replaced since.
    - The revocation or suspension has a different reason, and was signed between a backup and its restore. In this
      case, the two credentials must be the same, or be equivalents in different coalitions.

    Args:
        record: the revocation or suspension.
        target: the credential that `record` refers to.
        link: the other credential, which may be affected.
    """
    at = record.header.at
    issued = link.header.at
    if restores[-1].is_before_record(link.record) or issued > at:
        return False
    if record.body.reason in _KEY_COMPROMISE_REASONS:
        return not is_earlier
    is_counterpart = target.header.coalition != link.header.coalition and (
        (target.body.subject, target.body.realms[0]) == (link.body.subject, link.body.realms[0])
    )
    # Outside the period that the backup lost, a record in one coalition was meant only for that coalition. A credential
    # issued in the same second replaces the suspended one, unless the backup contains it.
    return (is_counterpart or target.id == link.id) and any(
        restore.backup <= at <= restore.at and (issued < at or issued <= restore.backup)
        for restore in restores
    )


class RestoreState:
    """The effects that restores of the node directory have on the credentials in one coalition.

    Attributes:
        read_restores: a callback that reads the restores, oldest first. The operator may confirm a restore at any time.
        confirm_command: the command that confirms a restore, exactly as the operator should type it.
    """

    def __init__(self, core: BaseCore) -> None:
        self._core = core
        self.read_restores: Callable[[], Sequence[RestoreEntry]] = tuple
        self.confirm_command = ""
        self._counts: list[int] = []
        self._saved_counts: list[int] = []
        self._revocations: RevocationsByKey = {}
        self._has_waited = False
        core.record_set.is_distrusted_after_restore = self._is_suspended_by_restore

    def find_unconfirmed_restore(self) -> RestoreEntry | None:
        restore = find_unconfirmed_restore(self.read_restores())
        self._has_waited |= restore is not None
        return restore

    def poll_confirmation(self) -> bool:
        """Check whether the operator has just confirmed a restore from backup, so that blocked work can be retried.

        Returns `True` only once for each confirmation, and only if something was waiting for that confirmation.
        """
        is_confirmed = self._has_waited and self.find_unconfirmed_restore() is None
        self._has_waited &= not is_confirmed
        return is_confirmed

    def save_inferred_statuses(self) -> None:
        """Save which credentials count as revoked or suspended after a restore, based on other coalitions' records."""
        core = self._core
        if (
            self.read_restores()
            and not core.coalitions.unavailable
            and self._saved_counts != (counts := self._count_credential_records())
        ):
            with core.store.open_batch():
                for credential in core.record_set.list_by_type(Credential):
                    if state := self.get_inferred_status(credential):
                        core.store.save(RestoredCredentialRow(credential.id, state))
                    else:
                        core.store.delete(RestoredCredentialRow, credential.id)
            self._saved_counts = counts

    def find_unconfirmed_credential(self, credential: bytes) -> VerifiedRecord[Credential] | None:
        """Return the first credential in a delegation chain that awaits the operator's confirmation after a restore.

        Returns `None` if there is no such credential.
        """
        restore = self.find_unconfirmed_restore()
        return (
            next(filter(restore.needs_confirmation, self._get_own_credential_chain(credential)), None)
            if restore is not None
            else None
        )

    def get_inferred_status(self, credential: VerifiedRecord[Credential]) -> RevocationStatus:
        """Infer whether a credential should count as revoked or suspended after a restore from backup.

        This applies `infer_revocation_status` to the records of all of the node's coalitions. If one of those
        coalitions is unavailable, the last saved status is used.
        """
        core = self._core
        restores = self.read_restores()
        if not restores or credential.member != core.identity.member:
            return ""
        if (
            core.coalitions.unavailable
            and (saved := core.store.find(RestoredCredentialRow, credential.id)) is not None
        ):
            return "revoked" if saved.state == "revoked" else "suspended"
        if (counts := self._count_credential_records()) != self._counts:
            record_sets = (other.record_set for other in core.coalitions)
            self._counts, self._revocations = (
                counts,
                index_revocations_by_key(record_sets, core.identity.member),
            )
        return infer_revocation_status(
            restores, self._revocations, core.record_set, credential, core.clock.now()
        )

    def _count_credential_records(self) -> list[int]:
        counts: list[int] = []
        for core in self._core.coalitions:
            counts.extend(core.record_set.state.count(kind) for kind in _CREDENTIAL_RECORD_KINDS)
        return counts

    def _is_suspended_by_restore(self, credential: bytes) -> bool:
        return bool(self.read_restores()) and (
            self.find_unconfirmed_credential(credential) is not None
            or any(map(self.get_inferred_status, self._get_own_credential_chain(credential)))
            or self._may_have_lost_withdrawal(credential)
        )

    def _may_have_lost_withdrawal(self, record_id: bytes) -> bool:
        """Check whether this node may have lost the withdrawal of a code review or declaration of authorship.

        A restore from backup can permanently lose the record of such a withdrawal. This is possible if both conditions
        hold:

        - The review or declaration predates the restore.
        - The coalition had no other member that could have retained the withdrawal.

        The result is always false for an agent's declaration that it wrote some code, because relying on such a
        declaration can only make the rules stricter.
        """
        record_set = self._core.record_set
        record = record_set.get(record_id)
        if record is None or not is_unexpired_code_statement(record, 0):
            return False
        if any(
            link.body.subject_kind == "agent"
            for link in self._get_own_credential_chain(record.authority or b"")
        ):
            return False
        epochs = record_set.epochs.values()
        return any(
            record.header.at <= restore.at
            and [len(epoch.members) for epoch in epochs if epoch.body.started <= restore.at][-1:] == [1]
            for restore in self.read_restores()
        )

    def _get_own_credential_chain(self, credential: bytes) -> list[VerifiedRecord[Credential]]:
        core = self._core
        return [
            link
            for link in get_credential_chain(credential, core.record_set)
            if link.member == core.identity.member
        ]

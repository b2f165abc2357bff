"""The credentials that a node sets aside after it was restored from a backup.

A backup lacks the revocations and suspensions that were signed later. Partners send back those of their own coalition.
Only the organization's key could sign them again for the other coalitions, so the node applies them there by itself.
It does not know what else is lost, so credentials of people and agents wait for the operator.

`comity.node.derived_state.unconfirmed_restore` refuses the requests, and does the same for lists.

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
"""Reasons of revocations that hold for every credential of a key, in every coalition."""
_CREDENTIAL_RECORD_KINDS: Final = ("credential", "revocation", "suspension")

_RevocationOrSuspension: TypeAlias = VerifiedRecord[Revocation | Suspension]
RevocationStatus: TypeAlias = Literal["", "revoked", "suspended"]
RevocationsByKey: TypeAlias = dict[
    PublicKey, list[tuple[_RevocationOrSuspension, VerifiedRecord[Credential]]]
]
"""Revocations and suspensions, each with its credential, by the key of that credential."""


class RestoreEntry(msgspec.Struct, frozen=True):
    """One restore of a home. Times are in seconds since 1970.

    Attributes:
        backup: when the backup was begun.
        number: below the number of each credential that is issued after the restore.
        key: the id of the key that the restore gave the node, in hex.
        confirmed: when the operator confirmed the lists and credentials; 0 until then.
        set_back: the logs that showed a disk that was set back, if that disk stands for the backup.
    """

    backup: int
    at: int
    number: int = 0
    key: str = ""
    confirmed: int = 0
    set_back: tuple[str, ...] = ()

    def is_before_record(self, record: SignedRecord) -> bool:
        """Whether a credential or a version was signed after the restore."""
        header = record.header
        return (header.at, header.number) > (self.at, self.number) or header.key.hex() == self.key

    def needs_confirmation(self, credential: VerifiedRecord[Credential]) -> bool:
        """Whether a credential is that of a person or an agent, and from before the restore."""
        return credential.body.subject_kind != "automation" and not self.is_before_record(credential.record)


def find_unconfirmed_restore(restores: Sequence[RestoreEntry]) -> RestoreEntry | None:
    """The last restore, unless the operator has confirmed it. It stands for the earlier ones."""
    return restores[-1] if restores and not restores[-1].confirmed else None


def index_revocations_by_key(coalitions: Iterable[RecordSet], member: str) -> RevocationsByKey:
    """The revocations and suspensions of an organization's credentials."""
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
    """`revoked` or `suspended` if a restore may have lost such a record, by those for the same key; otherwise empty.

    A revocation wins, and ended suspensions do not count. Nothing carries over if a record names the credential itself.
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
    """A credential, and those for automation that it continues under a new key. A restore signs these again."""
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
    """Whether a record that takes back `target` also counts for `link`, a credential of the same key.

    `link` must be from before the last restore, and not newer than the record. A stolen or lost key counts unless it
    was replaced. Other reasons count only between a backup and its restore, for `target` and its counterparts.
    """
    at, issued = record.header.at, link.header.at
    if restores[-1].is_before_record(link.record) or issued > at:
        return False
    if record.body.reason in _KEY_COMPROMISE_REASONS:
        return not is_earlier
    is_counterpart = target.header.coalition != link.header.coalition and (
        (target.body.subject, target.body.realms[0]) == (link.body.subject, link.body.realms[0])
    )
    # Outside of the lost time, a record for one coalition was meant for that one. A credential of the same second
    # takes the place of the suspended one, unless the backup has it.
    return (is_counterpart or target.id == link.id) and any(
        restore.backup <= at <= restore.at and (issued < at or issued <= restore.backup)
        for restore in restores
    )


class RestoreState:
    """The restores of a node's home, as they bear on one coalition.

    Attributes:
        read: reads the restores, the oldest first. The operator may confirm at any time.
        command: the command that confirms, as the operator types it.
    """

    def __init__(self, core: BaseCore) -> None:
        self._core = core
        self.read_restores: Callable[[], Sequence[RestoreEntry]] = tuple
        self.confirm_command = ""
        self._counts: list[int] = []
        self._saved_counts: list[int] = []
        self._revocations: RevocationsByKey = {}
        self._has_waited = False
        core.record_set.is_set_aside = self._is_suspended_by_restore

    def find_unconfirmed_restore(self) -> RestoreEntry | None:
        restore = find_unconfirmed_restore(self.read_restores())
        self._has_waited |= restore is not None
        return restore

    def poll_confirmation(self) -> bool:
        """Whether the operator has confirmed a restore that something has waited for. True once for each."""
        is_confirmed = self._has_waited and self.find_unconfirmed_restore() is None
        self._has_waited &= not is_confirmed
        return is_confirmed

    def save_inferred_statuses(self) -> None:
        """Note the states that other coalitions give credentials."""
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
        """The first link of a credential's chain that waits for the operator; None if there is none."""
        restore = self.find_unconfirmed_restore()
        return (
            next(filter(restore.needs_confirmation, self._get_own_credential_chain(credential)), None)
            if restore is not None
            else None
        )

    def get_inferred_status(self, credential: VerifiedRecord[Credential]) -> RevocationStatus:
        """As `carried_over`, by the records of all coalitions. For one that is out, the last note counts."""
        core, restores = self._core, self.read_restores()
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
        return [
            core.record_set.state.count(kind)
            for core in self._core.coalitions
            for kind in _CREDENTIAL_RECORD_KINDS
        ]

    def _is_suspended_by_restore(self, credential: bytes) -> bool:
        return bool(self.read_restores()) and (
            self.find_unconfirmed_credential(credential) is not None
            or any(map(self.get_inferred_status, self._get_own_credential_chain(credential)))
            or self._may_be_withdrawn(credential)
        )

    def _may_be_withdrawn(self, record_id: bytes) -> bool:
        """Whether a record is a statement about code from before a restore, whose withdrawal no partner could keep.

        The word of an agent that it wrote some code stays, because it only asks for more.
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

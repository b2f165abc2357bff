"""Selects the credential and environment for a run that specifies neither a credential nor a launch ticket.

Such a run uses an *automation credential*, which is a credential for automated jobs. Its environment is production,
unless the node has only ever had automation credentials for previews, as in the coalition that `comity dev` creates.
This module also finds the automation credential for a given preview or trusted workload. A workload's credential is
never the default.

These functions run in the node's worker thread.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from comity.node.client.workload_schemas import parse_workload_name
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.revocations import get_revocation_status
from comity.protocol.bodies.governance import Credential
from comity.protocol.decision_inputs.execution_modes import ISOLATED_ENVIRONMENTS
from comity.protocol.serialization.identifiers import PRODUCTION
from comity.protocol.serialization.verified import VerifiedRecord


def get_default_credential_id(core: CoalitionCore) -> bytes | None:
    """Return the ID of the credential for runs that don't specify one, or `None` if there is none.

    This is the credential in the settings, or else the node's newest suitable automation credential.
    """
    configured = core.identity.automation
    if configured and core.coalitions.find_core_with_record(configured, core) is core:
        return resolve_renewed_credential(core, configured)
    return _find_own_automation_credential(core)


def resolve_renewed_credential(core: CoalitionCore, credential: bytes) -> bytes:
    """Return the ID of `credential`, or of its renewal for the same key if it has expired.

    This lets a credential ID in the settings keep working after a renewal.
    """
    record = core.record_set.get(credential, Credential)
    if record is None or core.clock.now() < record.body.not_after or get_revocation_status(core, record):
        return credential
    same_key = (
        other for other in core.record_set.list_by_type(Credential) if other.body.key == record.body.key
    )
    successors = (
        other for other in same_key if other.body.previous == credential and other.member == record.member
    )
    newest = max(successors, key=lambda other: (other.header.at, other.header.number), default=None)
    return resolve_renewed_credential(core, newest.id) if newest is not None else credential


def find_last_automation_credential(core: CoalitionCore) -> VerifiedRecord[Credential] | None:
    """Return the default credential for runs, falling back to an expired one if there is no default.

    The fallback is the node's newest credential for automated jobs that has expired but has not been revoked.
    """
    automations = _get_automation_credentials(core)
    now = core.clock.now()
    expired = (r for r in automations.default_candidates if r.body.not_after <= now)
    in_use = core.record_set.get(get_default_credential_id(core), Credential)
    return in_use or next((record for record in expired if not get_revocation_status(core, record)), None)


def get_default_environment(core: CoalitionCore) -> str:
    """Return the environment of runs that don't specify a credential.

    This is also the environment whose asset versions the API returns if a request doesn't specify an environment.
    """
    credential = get_default_credential_id(core)
    record = core.record_set.get(credential, Credential)
    return get_credential_environment(record.body) if record is not None else PRODUCTION


def is_isolated_environment(core: CoalitionCore, realm: str) -> bool:
    """Check whether an environment's asset versions must be stored separately from the production versions.

    This is normally true for a preview. However, if the organization has never issued a credential for production,
    there are no production versions that a preview could overwrite, so the result for a preview is false.
    """
    if realm == PRODUCTION or realm in ISOLATED_ENVIRONMENTS:
        return realm != PRODUCTION
    credentials = (r for r in core.record_set.list_by_type(Credential) if r.member == core.identity.member)
    return any(PRODUCTION in record.body.realms for record in credentials)


def get_credential_environment(credential: Credential) -> str:
    """Return the environment in which runs under a credential take place.

    This is production if the credential allows production. Otherwise, it is the first preview that the credential
    lists.
    """
    return PRODUCTION if PRODUCTION in credential.realms else credential.realms[0]


def find_preview_credential(core: CoalitionCore, preview: str) -> bytes | None:
    """Return the ID of the newest valid credential for automated jobs in a given preview, or `None`.

    Credentials that also allow production are ignored.
    """
    return _find_latest_valid_credential(
        core,
        (
            record
            for record in _get_automation_credentials(core).records
            if get_credential_environment(record.body) == preview
        ),
    )


def find_workload_credential(core: CoalitionCore, workload: str) -> bytes | None:
    """Return the ID of a trusted workload's newest credential if it is valid, or `None`.

    An older credential is never used instead, because it may grant more than the operator now intends.
    """
    records = _get_automation_credentials(core).for_workloads
    own = [record for record in records if parse_workload_name(record.body.subject) == workload]
    return _find_latest_valid_credential(core, own[:1])


def has_workload_credentials(core: CoalitionCore) -> bool:
    """Check whether this organization has ever issued a credential to a trusted workload, for any key."""
    return _get_automation_credentials(core).has_workloads


def _find_own_automation_credential(core: CoalitionCore) -> bytes | None:
    """Return the ID of the newest valid credential for automated jobs that was issued for this node's key.

    Returns `None` if there is none. If the key has ever had a credential for production, preview credentials are
    ignored. Otherwise, ordinary runs would turn into previews when the production credential expires.
    """
    automations = _get_automation_credentials(core)
    return _find_latest_valid_credential(core, automations.default_candidates)


@dataclass(frozen=True, slots=True)
class _AutomationCredentials:
    """The automation credentials that have ever been issued for this node's key, newest first.

    Attributes:
        count: the total number of credentials of all kinds at the time when this list was built.
        for_workloads: the credentials of trusted workloads, which the other lists exclude.
        revoked: the IDs of the credentials that are known to be revoked. Revocation is permanent.
    """

    count: int = 0
    records: tuple[VerifiedRecord[Credential], ...] = ()
    for_production: tuple[VerifiedRecord[Credential], ...] = ()
    revoked: set[bytes] = field(default_factory=set[bytes])
    for_workloads: tuple[VerifiedRecord[Credential], ...] = ()
    has_workloads: bool = False

    @property
    def default_candidates(self) -> tuple[VerifiedRecord[Credential], ...]:
        """The credentials that can be the default. Previews qualify only if nothing has ever had production rights."""
        has_production = self.for_production or any(PRODUCTION in r.body.realms for r in self.for_workloads)
        return self.for_production if has_production else self.records


_credential_cache: Final[WeakKeyDictionary[CoalitionCore, _AutomationCredentials]] = WeakKeyDictionary()
"""A cache, because a coalition accumulates thousands of credentials over the years and every step needs its node's."""


def _get_automation_credentials(core: CoalitionCore) -> _AutomationCredentials:
    state = core.record_set.state
    identity = core.identity
    cached = _credential_cache.get(core, _AutomationCredentials())
    if cached.count != state.count("credential"):
        own = [r for r in core.record_set.list_by_type(Credential) if r.member == identity.member]
        has_workloads = any(parse_workload_name(record.body.subject) for record in own)
        records = [
            record
            for record in own
            if record.body.subject_kind == "automation"
            and record.body.key == identity.signing_identity.signer.public_key
        ]
        records.sort(key=lambda r: (r.header.at, r.header.number, r.id), reverse=True)
        for_workloads = tuple(record for record in records if parse_workload_name(record.body.subject))
        records = [record for record in records if not parse_workload_name(record.body.subject)]
        for_production = tuple(record for record in records if PRODUCTION in record.body.realms)
        cached = _AutomationCredentials(
            state.count("credential"),
            tuple(records),
            for_production,
            cached.revoked,
            for_workloads,
            has_workloads,
        )
        _credential_cache[core] = cached
    return cached


def _find_latest_valid_credential(
    core: CoalitionCore, newest_first: Iterable[VerifiedRecord[Credential]]
) -> bytes | None:
    """Return the ID of the newest credential that is currently valid, or `None`.

    A credential would be refused if it has an authority class that the taxonomy lacks or reserves to other members, so
    such a credential is chosen only as a last resort.
    """
    now = core.clock.now()
    revoked = _get_automation_credentials(core).revoked
    governance = core.record_set.get_governance()
    classes = governance.taxonomy.classes if governance is not None else ()
    issuable = {entry.name for entry in classes if not entry.issuers or core.identity.member in entry.issuers}
    fallback: bytes | None = None
    for record in newest_first:
        if record.id in revoked or not record.body.not_before <= now < record.body.not_after:
            continue
        state = get_revocation_status(core, record)
        if state == "revoked":
            revoked.add(record.id)
        elif not state and issuable.issuperset(record.body.classes):
            return record.id
        elif not state and fallback is None:
            fallback = record.id
    return fallback

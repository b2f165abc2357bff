"""Checks an access request against the conditions for its use, and grants or denies it.

`node/access_checks/condition_table.py` lists the conditions. Only `authorize_access` can create an `AccessGrant`, and
every function that releases a key, a voucher, or a copy requires one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, final

from comity.node.access_checks import condition_table
from comity.node.access_checks.request import (
    AccessKind,
    AccessRequest,
    CoalitionPermit,
    Remedy,
    UnmetCondition,
)
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.worker_thread import get_current_call_token
from comity.node.derived_state.permit_use import find_unused_permit
from comity.node.derived_state.results import VersionRecord
from comity.protocol.bodies.execution import Intent
from comity.protocol.errors import LocalProtocolError
from comity.protocol.serialization.verified import VerifiedRecord

_MISSING_RECORD_CODES: Final = ("lineage_missing", "start_missing", "epoch_unknown")


@final
class _ConstructorToken:
    """A private token type that prevents other modules from constructing an `AccessGrant`."""


_CONSTRUCTOR_TOKEN: Final = _ConstructorToken()


@final
class AccessGrant[U: AccessKind]:
    """Proof that specific asset versions passed the access checks for a specific use and receiver.

    A grant is short-lived. It is created during one function call on the node's worker thread, and is valid only until
    that call returns. A later call must repeat the checks.
    """

    def __init__(self, request: AccessRequest[U], token: _ConstructorToken) -> None:
        if token is not _CONSTRUCTOR_TOKEN:
            raise LocalProtocolError(
                "an access grant can be created only by `authorize_access`,"
                " the function that checks whether an operation"
                " is allowed"
            )
        self._request = request
        self._call = get_current_call_token()

    @property
    def request(self) -> AccessRequest[U]:
        if self._call is not get_current_call_token():
            raise LocalProtocolError(
                "an access grant was used outside the call that created it; the permission check must be"
                " repeated in each call"
            )
        return self._request


class AccessDeniedError(RequestRefusedError):
    """The error raised when an access check fails.

    The code and message come from the first unmet condition, and `unmet` lists all of the unmet conditions.
    """

    def __init__(self, unmet: Sequence[UnmetCondition]) -> None:
        first = unmet[0]
        super().__init__(first.cause.code, first.cause.describe(), first.status, first.hint)
        self.unmet = unmet


def iter_unmet_conditions(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """Yield the conditions that an access request fails, in the order in which `CONDITION_TABLE` lists them.

    Raises:
        `RequestRefusedError`: with the code `governance_missing` or `not_permitted`, if the node has not yet received
            the records that it needs for the check.
    """
    for row in condition_table.CONDITION_TABLE:
        if request.use not in row.exempt:
            yield from (replace(unmet, remedy=row.remedy) for unmet in row.condition(request))


def authorize_access[U: AccessKind](request: AccessRequest[U]) -> AccessGrant[U]:
    """Check every condition that applies to an access request, and return a grant if all of them are met.

    Raises:
        AccessDeniedError: if a condition is not met.
        `RequestRefusedError`: if records needed for the check have not arrived.
    """
    if unmet := list(iter_unmet_conditions(request)):
        raise AccessDeniedError(unmet)
    return AccessGrant(request, _CONSTRUCTOR_TOKEN)


def find_read_blockers(core: CoalitionCore, version: VersionRecord) -> list[CodedReason]:
    """Return the causes that prevent every step from reading an asset version, for display to users.

    A record that this node has not received yet is not reported as a cause.
    """
    try:
        causes = [
            unmet.cause for unmet in iter_unmet_conditions(AccessRequest("read", core, [(core, version)]))
        ]
    except RequestRefusedError:
        return []
    return [cause for cause in causes if cause.code not in _MISSING_RECORD_CODES]


def can_roll_back_to(core: CoalitionCore, earlier: VersionRecord) -> bool:
    return not any(iter_unmet_conditions(AccessRequest("rollback", core, [(core, earlier)])))


def needs_new_decision(coalition_permit: CoalitionPermit) -> bool:
    """Check whether work can no longer start under a permit, so that the members must vote again."""
    return any(
        unmet.remedy is Remedy.NEW_DECISION
        for unmet in iter_unmet_conditions(
            AccessRequest("start", coalition_permit.core, permits=[coalition_permit])
        )
    )


def find_start_blockers(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> set[str]:
    """Return the cause codes that explain why an intent's unused permit can't be used to start work.

    Only problems that require the members to vote again are included. The result is empty in these cases:

    - The intent has no unused permit.
    - The permit has expired.
    - This node has not yet received the records that it needs to check the permit.
    """
    permit = find_unused_permit(core, intent)
    if permit is None:
        return set()
    try:
        unmet = list(
            iter_unmet_conditions(
                AccessRequest("start", core, permits=[CoalitionPermit(core, intent, permit)])
            )
        )
    except RequestRefusedError:
        return set()
    return {condition.cause.code for condition in unmet if condition.remedy is Remedy.NEW_DECISION}

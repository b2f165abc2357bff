"""Checks a request against the conditions of its use in `table`, and clears or refuses it.

Only `clear` makes a `AccessGrant`, and each function that lets something leave demands one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, Generic, TypeVar, final

from comity.node.access_checks import condition_table
from comity.node.access_checks.request import (
    AccessKind,
    AccessRequest,
    CoalitionPermit,
    Remedy,
    U_co,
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

U = TypeVar("U", bound=AccessKind)
_MISSING_RECORD_CODES: Final = ("lineage_missing", "start_missing", "epoch_unknown")


@final
class _ConstructorToken:
    """No other module has one."""


_CONSTRUCTOR_TOKEN: Final = _ConstructorToken()


@final
class AccessGrant(Generic[U_co]):
    """These versions, for this use and this receiver, now. It holds for one call of the worker."""

    def __init__(self, request: AccessRequest[U_co], seal: _ConstructorToken) -> None:
        if seal is not _CONSTRUCTOR_TOKEN:
            raise LocalProtocolError(
                "a clearance can be created only by `clear`, the function that checks whether an operation"
                " is allowed"
            )
        self._request, self._call = request, get_current_call_token()

    @property
    def request(self) -> AccessRequest[U_co]:
        if self._call is not get_current_call_token():
            raise LocalProtocolError(
                "a clearance was used outside the call that created it; the permission check must be"
                " repeated in each call"
            )
        return self._request


class AccessDeniedError(RequestRefusedError):
    """The refusal for the first unmet condition. `unmet` has all of them."""

    def __init__(self, unmet: Sequence[UnmetCondition]) -> None:
        first = unmet[0]
        super().__init__(first.cause.code, first.cause.describe(), first.status, first.hint)
        self.unmet = unmet


def iter_unmet_conditions(request: AccessRequest[AccessKind]) -> Iterator[UnmetCondition]:
    """The conditions that a request does not meet, in the order of the table.

    Raises:
        Refused: `governance_missing`, `not_permitted`: records that the answer needs have not arrived.
    """
    for row in condition_table.CONDITION_TABLE:
        if request.use not in row.exempt:
            yield from (replace(unmet, remedy=row.remedy) for unmet in row.condition(request))


def authorize_access(request: AccessRequest[U]) -> AccessGrant[U]:
    """Raises: NotCleared: a condition is not met. Refused: as `iter_unmet_conditions`."""
    if unmet := list(iter_unmet_conditions(request)):
        raise AccessDeniedError(unmet)
    return AccessGrant(request, _CONSTRUCTOR_TOKEN)


def find_read_blockers(core: CoalitionCore, version: VersionRecord) -> list[CodedReason]:
    """The causes for which no step may read a version, for people. A record that has not arrived yet is no cause."""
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
    """Whether no work can begin under a permit any more, so that the members have to be asked again."""
    return any(
        unmet.remedy is Remedy.NEW_DECISION
        for unmet in iter_unmet_conditions(
            AccessRequest("start", coalition_permit.core, permits=[coalition_permit])
        )
    )


def find_start_blockers(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> set[str]:
    """The codes for which an unused permit needs a new decision before its time. Missing records are no cause."""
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

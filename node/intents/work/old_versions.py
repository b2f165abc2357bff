"""Tells stores which own versions are out of date, and records what they have deleted. The node never touches data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

from comity.attestation.judgement.adverse import says_out_of_date
from comity.attestation.machines.aftermath import out_of_date
from comity.attestation.machines.deletions import EXCHANGE, deletion, deletions
from comity.attestation.machines.releasing import recipients
from comity.node.client.governance_forms import DeletionAnswer, DeletionForm, OldVersion
from comity.node.client.problems import Refused, id_in_form
from comity.node.core.core import Core
from comity.node.facts.assets import governs
from comity.node.facts.versions import held_version, was_in_audit_mode
from comity.protocol.execution import Actuation, Observation, Verification
from comity.protocol.verified import VerifiedRecord

PAGE: Final = 200
"""Versions of one answer: some tenths of a second of the worker's thread."""
DELETIONS_MAX: Final = 8
"""Records about one version and place. Files can come back from a backup, but all members keep each record for ever."""
MISSING_S: Final = 10.0
"""How long versions of partners are fetched at a time. The rest comes a minute later."""

_WITHOUT_COPIES: Final = WeakKeyDictionary[Core, set[bytes]]()
"""Versions of partners, and own ones that are out of date and were never copied. Sensors ask twice a minute."""


def old_versions(core: Core, place: str, after: str) -> Iterator[list[OldVersion] | None]:
    """A page of the own versions that are out of date, by id. Yields None so that other work gets its turn.

    For the exchange, these are only the versions that may have a copy whose deletion is not on record.
    """
    found: list[OldVersion] = []
    named = {
        version: each
        for each in core.coalitions
        for said in (*each.holdings.every(Verification), *each.holdings.every(Observation))
        if says_out_of_date(said.body)
        for version in said.header.subject
        if place != EXCHANGE or version not in _WITHOUT_COPIES.get(each, ())
    }
    for number, version in enumerate(sorted(each for each in named if each.hex() > after), 1):
        found += filter(None, [old_version(named[version], version, place)])
        if len(found) == PAGE:
            break
        if number % PAGE == 0:
            yield None
    yield found


def last_withdrawal(core: Core) -> int:
    """When a version last went out of date in any coalition of the node; 0 if none has."""
    reports = (
        report
        for coalition in core.coalitions
        for report in (*coalition.holdings.every(Verification), *coalition.holdings.every(Observation))
    )
    times = (report.header.at for report in reports if says_out_of_date(report.body))
    return max((at for at in times if at <= core.clock.now()), default=0)


def marked_and_missing(core: Core, held: set[bytes]) -> tuple[bytes, ...]:
    """The versions that partners have marked as out of date, and that this node lacks. Adds the others to `held`."""
    marks = (each for each in core.holdings.every(Observation) if each.member != core.identity.member)
    named = {version for each in marks if says_out_of_date(each.body) for version in each.header.subject}
    held.update(each for each in named - held if core.holdings.get(each) is not None)
    return tuple(sorted(named - held))


def old_version(core: Core, version: bytes, place: str) -> OldVersion | None:
    """A version as `old_versions` lists it; None if it does not."""
    is_deleted = bool(deletions(core.holdings, version, core.identity.member, place))
    if (is_deleted and place == EXCHANGE) or not out_of_date(core.holdings, version, core.clock.now()):
        return None
    made = held_version(core, version)
    body, is_own = made.body, made.member == core.identity.member
    copied = _copied_to(core, made) if is_own else ()
    # A restore may have lost the record of a copy.
    is_restored = any(not each.predates(made.record) for each in core.restored.read())
    if not is_own or (place == EXCHANGE and not copied and not is_restored):
        _WITHOUT_COPIES.setdefault(core, set()).add(version)
        return None
    is_governed = any(governs(each, body.asset) for each in core.coalitions.present())
    may_be_replaced = place != EXCHANGE and (not is_governed or was_in_audit_mode(core, made))
    digest = body.content.digest.hex()
    return OldVersion(
        body.asset,
        body.partition,
        body.generation,
        version.hex(),
        digest,
        is_deleted,
        may_be_replaced,
        copied,
        body.content.media_type,
    )


def _copied_to(core: Core, made: VerifiedRecord[Actuation]) -> tuple[str, ...]:
    """The recipients in the own records of copies of a version."""
    records = ((core, made), *core.coalitions.twins(core, made))
    return tuple(sorted({member for each, twin in records for member in recipients(each.holdings, twin)}))


def record_deletion(core: Core, form: DeletionForm) -> DeletionAnswer:
    """Sign a deletion in each coalition that has a record of the version, unless it says nothing new.

    Raises:
        Refused: `not_found`; `form_invalid`: the version is a partner's, or is not out of date.
    """
    version, now = id_in_form(form.actuation, "actuation"), core.clock.now()
    core = core.coalitions.holder(version, core)
    made = held_version(core, version)
    if made.member != core.identity.member or not out_of_date(core.holdings, version, now):
        raise Refused("form_invalid", "actuation: it is not an own version that is out of date", 422)
    signed: list[str] = []
    # The version that stores ask about comes last, so that they ask again if the node stops in between.
    for each, twin in (*core.coalitions.twins(core, made), (core, made)):
        if len(deletions(each.holdings, twin.id, twin.member, form.place)) < (
            DELETIONS_MAX if form.files else 1
        ):
            each.publish([said := deletion(each.identity.author, twin.id, form.place, form.files, now)])
            signed.append(said.id.hex())
    return DeletionAnswer(signed)

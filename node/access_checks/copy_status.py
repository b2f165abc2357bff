"""Says why a copy is held back, and whether a result is waiting, approved, copied, declined or outdated.

Stores, commands and the page show this answer of `table`.
The records say all of it, so the state of a result is the same after a restart.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Literal

from comity.attestation.evaluation.adverse import OUT_OF_DATE
from comity.attestation.state_machines.releases import ReleaseNeeds, recipients_waited_for
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.request import AccessRequest, Remedy, UnmetCondition
from comity.node.client.problems import RequestRefusedError, format_clause
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.derived_state.assets import named_here
from comity.node.derived_state.results import (
    WAITING_MAX,
    VersionRecord,
    is_copied,
    last_copied,
    merged,
    own_slots,
    versions_in,
)
from comity.node.messages.copy_causes import OUT_OF_DATE_WORDS, copy_ended
from comity.node.store.rows import Head


def copy_request(
    core: CoalitionCore, record: VersionRecord, receiver: str, *, in_clear: bool = False
) -> AccessRequest[Literal["copy"]]:
    return AccessRequest("copy", core, [(core, record)], receiver=receiver, in_clear=in_clear)


def _final_obstacle(unmet: Sequence[UnmetCondition]) -> UnmetCondition | None:
    """The condition for which a version will never be copied. A decline comes first."""
    endings = (condition for condition in unmet if condition.remedy is Remedy.NEW_VERSION)
    return min(endings, key=lambda condition: condition.cause.code != "copy_declined", default=None)


def reason_of(unmet: UnmetCondition) -> str:
    """An unmet condition, in words about the version."""
    if unmet.cause.code == OUT_OF_DATE:
        return OUT_OF_DATE_WORDS
    if unmet.remedy is not Remedy.NEW_VERSION or unmet.cause.code.startswith("copy_"):
        return unmet.cause.message
    return f"it is no longer valid ({unmet.cause.in_words()})"


def _state_after(ending: UnmetCondition) -> Literal["declined", "outdated"]:
    return "declined" if ending.cause.code == "copy_declined" else "outdated"


def copy_causes(
    request: AccessRequest[Literal["copy"]], unmet: Sequence[UnmetCondition], *, has_copy: bool = False
) -> list[CodedReason]:
    """The causes that people have to mend first. Nobody is asked to approve a version that will never leave."""
    ((_, version),) = request.versions
    if (ending := _final_obstacle(unmet)) is not None:
        state, reason = _state_after(ending), reason_of(ending)
        ended = copy_ended(version.body, request.receiver, state, reason, is_result=bool(request.results))
        return [replace(ended, message=reason) if has_copy else ended]
    hinted = ((condition.cause, condition.hint) for condition in unmet if condition.remedy is unmet[0].remedy)
    causes = (
        replace(cause, message=format_clause(cause.message, hint)) if hint else cause
        for cause, hint in hinted
    )
    return list({cause.message: cause for cause in causes}.values())


@dataclass(frozen=True, slots=True)
class CopyStatus:
    """The copy of one version for one member, or for `EVERYBODY`.

    Attributes:
        lacks: the approvals and agreements that it lacks in the coalition that was asked.
        causes: why it is not cleared, in any coalition.
        reason: why it is declined or outdated.
        last_approved: the newest version of the partition that was copied to this recipient.
    """

    made: VersionRecord
    to: str
    state: Literal["waiting", "approved", "copied", "declined", "outdated"]
    lacks: ReleaseNeeds
    causes: Sequence[CodedReason] = ()
    reason: str = ""
    last_approved: VersionRecord | None = None


def all_results(core: CoalitionCore) -> Iterator[CopyStatus]:
    """The results of all partitions of own assets."""
    for head in own_slots(core):
        yield from results_in(core, head)


def results_in(core: CoalitionCore, head: Head) -> Iterator[CopyStatus]:
    """For each recipient: the results of a partition, the newest first, back to the one that was copied last.

    A result that can never leave is `declined` or `outdated`. It is `waiting` while any other condition of a copy is
    unmet, and otherwise `approved`.
    """
    lasts: dict[str, VersionRecord | None] = {}
    for version in islice(versions_in(core, head), WAITING_MAX):
        for to in recipients_waited_for(core.holdings, version):
            if to not in lasts:
                last = lasts[to] = last_copied(core, version, to)
                if last is not None:
                    yield CopyStatus(last, to, "copied", ReleaseNeeds(), last_approved=last)
            if (last := lasts[to]) is None or last.body.generation < version.body.generation:
                yield _uncopied(core, version, to, last)
        if lasts and all(last and last.body.generation >= version.body.generation for last in lasts.values()):
            return


def results_of(core: CoalitionCore, record: VersionRecord) -> list[CopyStatus]:
    """The result for each recipient of an own version.

    Raises:
        Refused: `not_found`: the version is not a result of this organization.
    """
    recipients = recipients_waited_for(core.holdings, record) if record.member == core.identity.member else []
    if not recipients:
        text = (
            f"Version {record.body.generation} of {named_here(core, record.body.asset)} was never held for"
            " approval."
        )
        raise RequestRefusedError(
            "not_found", text, 404, "To see which results are awaiting approval, run `comity release list`."
        )
    return [result_of(core, record, to) for to in recipients]


def result_of(core: CoalitionCore, record: VersionRecord, to: str) -> CopyStatus:
    last = last_copied(core, record, to)
    if is_copied(core, record, to):
        return CopyStatus(record, to, "copied", ReleaseNeeds(), last_approved=last)
    return _uncopied(core, record, to, last)


def _uncopied(core: CoalitionCore, version: VersionRecord, to: str, last: VersionRecord | None) -> CopyStatus:
    request = copy_request(core, version, to)
    unmet = list(unmet_by(request))
    lacks = merged(lack.lacking for lack in request.lacks if lack.core is core)
    causes = copy_causes(request, unmet)
    if (ending := _final_obstacle(unmet)) is not None:
        return CopyStatus(version, to, _state_after(ending), lacks, causes, reason_of(ending), last)
    return CopyStatus(version, to, "waiting" if unmet else "approved", lacks, causes, last_approved=last)


def look_request(core: CoalitionCore, version: VersionRecord) -> AccessRequest[Literal["look"]]:
    """The request to look at a result, for a recipient that may still get it if one may. Raises as `results_of`."""
    requests = [
        AccessRequest("look", core, [(core, version)], receiver=result.to)
        for result in results_of(core, version)
    ]
    return min(requests, key=lambda request: any(unmet_by(request)))


def why_no_look(core: CoalitionCore, version: VersionRecord) -> str:
    """The reason why nobody may see the rows of a result now; empty if an approver may."""
    unmet = next(unmet_by(look_request(core, version)), None)
    return "" if unmet is None else reason_of(unmet)

"""Lists approved and waiting copies for partners, for `comity release list`, `waiting` and `why`.

Functions of the core.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, cast

from comity.attestation.state_machines.releases import (
    MEMBER,
    ReleaseNeeds,
    agreements,
    recipients_waited_for,
    subject_of,
)
from comity.node.access_checks.authorization import unmet_by
from comity.node.access_checks.copy_status import (
    CopyStatus,
    all_results,
    copy_causes,
    copy_request,
    results_in,
)
from comity.node.access_checks.request import Remedy
from comity.node.client.governance_schemas import copy_codes
from comity.node.client.json_values import plain_term
from comity.node.client.step_schemas import CodedReason
from comity.node.core.core import CoalitionCore
from comity.node.core.heads import standing
from comity.node.derived_state.approvers import signer_name
from comity.node.derived_state.automation_credentials import usual_realm
from comity.node.derived_state.recipient_lists import find_exclusions
from comity.node.derived_state.results import approvals_of, has_left, is_copied, merged, own_slots, sharing
from comity.node.derived_state.shares import is_shared_with
from comity.node.derived_state.versions import with_twins
from comity.node.messages.copy_causes import copy_due, copy_lacks
from comity.node.messages.pooled import PADDED
from comity.node.store.head_names import filed_as
from comity.node.store.queries import heads_by_asset
from comity.node.views.intents_and_decisions import intent_row
from comity.protocol.bodies.execution import Intent, MaterializationRecord
from comity.protocol.serialization.verified import VerifiedRecord

if TYPE_CHECKING:
    from comity.node.client.explanation_responses import BridgeRefusal
    from comity.node.client.governance_responses import ReleaseEntry
    from comity.node.client.responses import WaitingSummary


def releases(core: CoalitionCore) -> list[ReleaseEntry]:
    """The agreements in force, and the partners that get an own asset as soon as somebody agrees."""
    domains = (domain for member in core.holdings.epoch.members.values() for domain in member.namespaces)
    newest = _newest_versions(core, domains)
    rows = [*_agreement_rows(core, newest), *_waiting_rows(core, newest), *_result_rows(core)]
    return sorted(rows, key=lambda row: (row["asset"], row["to"], row["state"], row["until"]))


def waiting_results(core: CoalitionCore, enough: int) -> list[CopyStatus]:
    """The results that wait until a person of this organization approves them, the newest of a slot first.

    Args:
        enough: versions of one asset after which its earlier partitions are not read. Each takes a millisecond.
    """
    results: list[CopyStatus] = []
    versions: defaultdict[str, set[bytes]] = defaultdict(set)
    for head in reversed(list(own_slots(core))):
        if len(versions[head.asset]) >= enough:
            continue
        for result in results_in(core, head):
            if result.state == "waiting" and result.lacks.approvals:
                versions[head.asset].add(result.made.id)
                results.append(result)
    return results


def deferred_row(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> WaitingSummary:
    """A row of the waiting list for something that still waits after its intent was decided. It has no needs yet."""
    row: dict[str, object] = {
        **intent_row(core, intent),
        # An approval of the intent would not help, so nobody is to find it here.
        "intent": "",
        "standing": "deferred",
        "causes": [],
        "needs": [],
        "votes": {},
        "asks": 0,
        "goes_on_by_itself": False,
    }
    return cast("WaitingSummary", row)


def copies_waiting(core: CoalitionCore) -> list[WaitingSummary]:
    """The steps whose results partners get as soon as somebody agrees, in rows like those of waiting intents."""
    governance, own = core.holdings.governance(), core.holdings.epoch.members.get(core.identity.member)
    if governance is None or own is None or not any(bundle.policy.releases for bundle in governance.bundles):
        return []
    needs: dict[str, list[CodedReason]] = {}
    newest = _newest_versions(core, own.namespaces)
    for asset, member, lacks in _awaiting_agreement(core, newest):
        needs.setdefault(asset, []).extend(copy_lacks(asset, member, lacks))
    rows: dict[tuple[str, str], WaitingSummary] = {}
    for asset, lacked in needs.items():
        asked = core.holdings.get(newest[asset].body.intent, Intent)
        if asked is None:
            continue
        summary = deferred_row(core, asked)
        empty: WaitingSummary = {**summary, "at": newest[asset].header.at, "assets": []}
        row = rows.setdefault((summary["run"], summary["step"]), empty)
        row["assets"] += [output for output in summary["assets"] if output["asset"] == asset]
        for need in lacked:
            row["needs"].append({**plain_term(need), "deed": ""})
    return list(rows.values())


def copies_lacking(
    core: CoalitionCore, version: VerifiedRecord[MaterializationRecord]
) -> list[BridgeRefusal]:
    """Why partners get no copy of a version now: those that it waits for or that were refused, or else by releases."""
    asset, asked = version.body.asset, core.holdings.get(version.body.intent, Intent)
    if version.member != core.identity.member or asked is None:
        return []
    records = with_twins(core, version)
    waiting = {to for holder, twin in records for to in recipients_waited_for(holder.holdings, twin)}
    recipients = {to for to in waiting if not is_copied(core, version, to)}
    recipients |= core.coalitions.held_back.get((asset, version.body.partition), set())
    causes: dict[bool, list[CodedReason]] = {False: [], True: []}
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for to in sorted(recipients or {member for _, member, _ in _awaiting_agreement(core, {asset: version})}):
        if not has_releases and any(holder is not core for holder, _ in sharing(core, version, to)):
            # The receiver's coalition shows it, and commands name that one.
            continue
        request, has_copy = copy_request(core, version, to), has_left(core, version, to)
        unmet = list(unmet_by(request))
        causes[has_copy] += copy_causes(request, unmet, has_copy=has_copy)
        if is_shared_with(core, asset, to):
            # No copy is ever due: the member's steps fetch the version.
            continue
        if not unmet and not is_copied(core, version, to):
            causes[has_copy].append(copy_due(asset, is_result=bool(request.results)))
    states = {
        False: "was written, but it was not copied to some or all partners",
        True: "was copied, but further copies and keys are blocked for some or all partners",
    }
    return [
        {
            "at": version.header.at,
            "run": asked.body.run.run,
            "step": asked.body.run.step,
            "message": f"{asset} {states[has_copy]}: {'; '.join(sorted({term.message for term in terms}))}",
            "codes": copy_codes(terms),
            "has_copy": has_copy,
        }
        for has_copy, terms in causes.items()
        if terms
    ]


def _newest_versions(
    core: CoalitionCore, domains: Iterable[str]
) -> dict[str, VerifiedRecord[MaterializationRecord]]:
    """By asset: a version that counts. For an asset with partitions, it is that of the last partition."""
    by_asset: dict[str, VerifiedRecord[MaterializationRecord]] = {}
    realm = usual_realm(core)
    for domain in domains:
        for heads in heads_by_asset(core.store, filed_as(domain, realm), core.coalition):
            stands = next(filter(None, (standing(core.holdings, head) for head in reversed(heads))), None)
            version = (
                core.holdings.get(stands.actuation, MaterializationRecord) if stands is not None else None
            )
            if version is not None:
                by_asset[version.body.asset] = version
    return by_asset


def _agreement_rows(
    core: CoalitionCore, newest: dict[str, VerifiedRecord[MaterializationRecord]]
) -> Iterator[ReleaseEntry]:
    names = {subject_of(asset): asset for asset in newest}
    own = core.store.of_kind("observation", coalition=core.coalition, member=core.identity.member)
    # An agreement names its asset by a digest. An owner may agree to copies of an asset that it does not hold.
    held = {record.id: record for subject in names for record in core.holdings.about(subject)}
    held |= {agreement.id: agreement for row in own if (agreement := core.holdings.get(row.id)) is not None}
    for agreement in agreements(core.holdings, held.values(), core.clock.now()):
        if agreement.body.shown is not None:
            # It is about one version.
            continue
        asset = names.get(agreement.header.subject[0], "")
        yield {
            "asset": asset,
            "to": str(agreement.body.parameters[MEMBER]),
            "state": "approved",
            "who": [signer_name(core, agreement)],
            "until": agreement.body.not_after,
            "at": agreement.header.at,
            "data_classes": _classes(newest[asset]) if asset else [],
            "record": agreement.id.hex(),
        }


def _result_rows(core: CoalitionCore) -> Iterator[ReleaseEntry]:
    """The versions that need an approval of their own and are not copied: each approval, and what is missing."""
    for result in all_results(core):
        if result.state == "copied":
            continue
        version, state = result.made, result.state
        row: ReleaseEntry = {
            "asset": version.body.asset,
            "to": result.to,
            "state": state,
            "who": [] if result.reason else [*result.lacks.approvals, *result.lacks.owners],
            "until": 0,
            "at": version.header.at,
            "data_classes": _classes(version),
            "record": "",
            "version": version.id.hex(),
            "partition": version.body.partition,
            "generation": version.body.generation,
            "digest": version.body.content.digest.hex(),
            "rows": version.body.content.rows,
            "reason": result.reason
            or ("" if result.lacks else "; ".join(cause.message for cause in result.causes)),
            "shared": is_shared_with(core, version.body.asset, result.to),
        }
        if version.body.content.media_type in PADDED:
            del row["rows"]
        is_agreed = not result.reason and not result.lacks
        approvals = approvals_of(core, version, result.to) if is_agreed else []
        for approval in approvals:
            who = [signer_name(core, approval)]
            yield {**row, "who": who, "until": approval.body.not_after, "record": approval.id.hex()}
        if not approvals:
            yield row


def _classes(version: VerifiedRecord[MaterializationRecord]) -> list[str]:
    return list(version.header.governance.data_classes) if version.header.governance is not None else []


def _waiting_rows(
    core: CoalitionCore, newest: dict[str, VerifiedRecord[MaterializationRecord]]
) -> Iterator[ReleaseEntry]:
    for asset, member, lacks in _awaiting_agreement(core, newest):
        yield {
            "asset": asset,
            "to": member,
            "state": "waiting",
            "who": [*lacks.approvals, *lacks.owners],
            "until": 0,
            "at": newest[asset].header.at,
            "data_classes": _classes(newest[asset]),
            "record": "",
        }


def _awaiting_agreement(
    core: CoalitionCore, newest: dict[str, VerifiedRecord[MaterializationRecord]]
) -> Iterator[tuple[str, str, ReleaseNeeds]]:
    """The own assets that a partner gets as soon as somebody agrees, with the partner and what is missing."""
    own = core.identity.member
    has_releases = any(bundle.policy.releases for bundle in core.policies)
    for asset, version in newest.items():
        if not has_releases and asset not in core.shares:
            continue
        # The rules of this coalition also hold for copies in those that the version has crossed into.
        members = {
            member for holder, _ in with_twins(core, version) for member in holder.holdings.epoch.members
        }
        if version.member != own:
            continue
        for member in sorted(members - {own}):
            request = copy_request(core, version, member)
            exclusions = find_exclusions(core, version, member) if is_shared_with(core, asset, member) else []
            excluding = ReleaseNeeds(owners=tuple(exclusion.owner for exclusion in exclusions))
            lacks = merged([excluding, *(lack.lacking for lack in request.lacks if lack.core is core)])
            if not lacks or lacks.withheld or lacks.each_version:
                continue
            if all(unmet.remedy is not Remedy.NEW_VERSION for unmet in unmet_by(request)):
                yield asset, member, lacks

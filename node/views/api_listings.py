"""Filters the API's lists of intents, decisions, waiting, credentials, revocations, transitions, releases and lineage.

Functions of the core.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, get_args

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.tracked_intent import UNDECIDED
from comity.node.client.list_filters import ListFilter, ListPage
from comity.node.client.responses import IntentStatus
from comity.node.core.core import CoalitionCore
from comity.node.derived_state import revocations as taken_back
from comity.node.derived_state.approvers import approvals_of, credential_of
from comity.node.derived_state.intent_status import (
    SEEN,
    data_classes_of,
    governance_at,
    governance_of,
    newest_decision,
)
from comity.node.views import lineage as ancestry
from comity.node.views import node_state as views
from comity.node.views import owner_statements, waiting_list
from comity.node.views.intents_and_decisions import decision_row, intent_row, outcome_of
from comity.node.views.paging import ResolvedFilter, page_of_records, page_of_rows, place_of
from comity.node.views.releases import releases as copies_agreed
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, Refusal
from comity.protocol.serialization.body_decoding import decode_body, decoded
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import pattern_within, sha256
from comity.protocol.serialization.verified import AnyRecord, Decision, VerifiedRecord, is_decision

if TYPE_CHECKING:
    from comity.node.client.responses import IntentSummary
    from comity.node.client.version_responses import Lineage

_OUTCOMES: Final = ("execute", "restrict", "refuse")
_STATES: Final = ("in force", "not yet", "expired", "revoked", "suspended")


def intents(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Intents, the newest first."""
    chosen = ResolvedFilter.of(core, wanted, (*_OUTCOMES, "defer", *get_args(IntentStatus)))

    def row(record: SignedRecord) -> object:
        if not _may_be_wanted(record, chosen) or (asked := core.holdings.get(record.id, Intent)) is None:
            return None
        shown = intent_row(core, asked) if _was_wanted(core, asked, chosen) else None
        return shown if shown is None or chosen.of_outcome(*_outcome_words(core, shown)) else None

    return page_of_records(core, ("intent",), chosen, row)


def _outcome_words(core: CoalitionCore, row: IntentSummary) -> Iterator[str]:
    """The standing of an intent, and its outcome; for a partner's undecided intent, this organization's vote."""
    yield row["standing"]
    if row["standing"] == SEEN:
        yield row["own_vote"]
    elif row["standing"] == "deferred":
        yield "defer"
    elif row["standing"] in {"permitted", "refused"}:
        intent = core.holdings.get(bytes.fromhex(row["intent"]), Intent)
        decision = newest_decision(core, intent) if intent is not None else None
        if intent is not None and decision is not None:
            yield outcome_of(decision.body, intent.body)


def decisions(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Permits and refusals, the newest first."""
    chosen = ResolvedFilter.of(core, wanted, (*_OUTCOMES, "permitted", "refused"))
    only_by_record = ListFilter(wanted.since, wanted.before, member=wanted.member, limit=wanted.limit)

    def row(record: SignedRecord) -> object:
        if wanted != only_by_record:
            body = decode_body(record) if record.body_bytes is not None else None
            asked = core.store.get([body.intent]) if isinstance(body, Permit | Refusal) else []
            if not asked or not _may_be_wanted(asked[0], chosen):
                return None
        held = core.holdings.get(record.id)
        if not is_decision(held):
            return None
        intent = core.holdings.get(held.body.intent, Intent)
        if wanted != only_by_record and (intent is None or not _was_wanted(core, intent, chosen, held)):
            return None
        shown = decision_row(core, held)
        standing = "refused" if shown["outcome"] == "refuse" else "permitted"
        return shown if chosen.of_outcome(shown["outcome"], standing) else None

    return page_of_records(core, ("permit", "refusal"), chosen, row)


def _may_be_wanted(intent: SignedRecord, chosen: ResolvedFilter) -> bool:
    """Whether an intent is about wanted assets. This reads the record without a check of its signature."""
    if not chosen.pattern:
        return True
    asked = decoded(intent, Intent)
    return asked is not None and chosen.of_assets(group.asset for group in asked.body.classes)


def _was_wanted(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    chosen: ResolvedFilter,
    decision: Decision | None = None,
) -> bool:
    """As `_is_wanted`, with the classes that the data had at the time of the decision."""
    then = governance_of(core, intent, decision) if chosen.wanted.data_class else None
    return _is_wanted(core, intent, chosen, then)


def _is_wanted(
    core: CoalitionCore, intent: VerifiedRecord[Intent], chosen: ResolvedFilter, governance: Governance | None
) -> bool:
    """Whether an intent is about data of a wanted class, and of a wanted person: the requester or an approver."""
    if chosen.wanted.data_class:
        classes = data_classes_of(core, intent.body, governance).values()
        if not chosen.of_classes(name for names in classes for name in names):
            return False
    return chosen.of_people(_people(core, intent))


def _people(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[str]:
    yield intent.body.requester
    for approval in approvals_of(core, intent):
        credential = credential_of(core, approval)
        if credential is not None:
            yield credential.subject


def waiting(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Everything that waits, the oldest first."""
    chosen = ResolvedFilter.of(core, wanted, ("defer", *sorted(UNDECIDED), SEEN, "unasked"))

    def is_wanted(row: Any) -> bool:
        record = core.holdings.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        return (
            chosen.of_member(row["member"])
            and chosen.of_assets(output["asset"] for output in row["assets"])
            and chosen.of_outcome(*_outcome_words(core, row))
            and (
                chosen.of_people([row["requester"]]) and chosen.of_classes(_classes_of_row(core, row))
                if record is None
                else _is_wanted(core, record, chosen, core.holdings.governance())
            )
        )

    rows = [row for row in waiting_list.everything(core) if is_wanted(row)]
    page = page_of_rows(rows, _place_of_waiting, lambda row: str(row["member"]), chosen)
    return ListPage(waiting_list.with_differing_inputs(core, page.rows[::-1]), page.next)


def _classes_of_row(core: CoalitionCore, row: Any) -> Iterator[str]:
    """The data classes that the policies in force give the assets of a row without an intent."""
    rules = (bundle.rule_for(output["asset"]) for bundle in core.policies for output in row["assets"])
    return (rule.data_class for rule in rules if rule is not None)


def _place_of_waiting(row: Any) -> tuple[int, str]:
    # A step of a held run may have no intent yet.
    named = row["intent"] or row.get("version")
    return place_of(row["at"], named or sha256(f"{row['run']} {row['step']}".encode()).hex())


def revocations(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Revocations and suspensions, the newest first."""
    chosen = ResolvedFilter.of(core, wanted, ("revocation", "suspension"))
    records = [
        record
        for kind in ("revocation", "suspension")
        for record in core.holdings.state.of_kind(kind)
        if chosen.of_member(record.member)
        and chosen.of_outcome(kind)
        and (not (wanted.person or wanted.asset or wanted.data_class) or _is_about(core, record, chosen))
    ]
    page = _record_page(records, chosen)
    return ListPage([taken_back.row_of(core, record) for record in page.rows], page.next)


def _record_page(records: Iterable[AnyRecord], chosen: ResolvedFilter) -> ListPage:
    return page_of_rows(records, lambda r: place_of(r.header.at, r.id.hex()), lambda r: r.member, chosen)


def _is_about(core: CoalitionCore, revocation: AnyRecord, chosen: ResolvedFilter) -> bool:
    """Whether a revocation names a record about the wanted person, assets and class of authority."""
    for subject in revocation.header.subject:
        held = core.holdings.get(subject)
        body: Any = held.body if held is not None else None
        assets = getattr(body, "assets", None) or filter(None, [getattr(body, "asset", "")])
        if (
            chosen.of_people([getattr(body, "subject", "")])
            and chosen.of_patterns(assets)
            and chosen.wanted.data_class in ("", *getattr(body, "classes", ()))
        ):
            return True
    return False


def credentials(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Credentials, this organization's first. For a page, or for some time, the last that began are first."""
    chosen = ResolvedFilter.of(core, wanted, (*_STATES, "replaced", "void"))
    rows: list[Any] = [
        row
        for row in views.credentials(core)
        if chosen.of_member(row["member"])
        and chosen.of_patterns(row["assets"])
        and wanted.data_class in ("", *row["classes"])
        and chosen.of_outcome(row["state"])
        and chosen.of_people([row["subject"]])
    ]
    return _all_or_page(rows, lambda row: place_of(row["not_before"], row["credential"]), "member", chosen)


def transitions(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Statements of owners about their data, in the order of `credentials`."""
    chosen = ResolvedFilter.of(core, wanted, _STATES)
    rows: list[Any] = [
        row
        for row in owner_statements.transitions(core)
        if chosen.of_member(row["member"])
        and chosen.of_patterns([row["asset"]])
        and chosen.of_classes(_classes_below(core, row["asset"], row["not_before"]))
        and chosen.of_outcome(row["state"])
        and not wanted.person
    ]
    return _all_or_page(rows, lambda row: place_of(row["not_before"], row["transition"]), "member", chosen)


def _classes_below(core: CoalitionCore, pattern: str, since: int) -> Iterator[str]:
    """The data classes that assets matching a pattern have by the policies in force, or had at a time."""
    both = (core.holdings.governance(), governance_at(core, since))
    for bundle in (bundle for governance in both if governance is not None for bundle in governance.bundles):
        first = bundle.rule_for(pattern)
        rules = (rule for rule in bundle.policy.assets if pattern_within(rule.pattern, pattern))
        yield from (rule.data_class for rule in (*rules, *([first] if first is not None else [])))


def releases(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Agreements to copies for partners, and the copies that wait for one, by asset. A page has the newest first."""
    chosen = ResolvedFilter.of(core, wanted, ("approved", "waiting", "declined", "outdated"))
    rows: list[Any] = [
        row
        for row in copies_agreed(core)
        if chosen.of_member(row["to"])
        and chosen.of_assets([row["asset"]])
        and chosen.of_classes(row["data_classes"])
        and chosen.of_outcome(row["state"])
        and chosen.of_people(row["who"])
    ]

    def place(row: Any) -> tuple[int, str]:
        # A copy that waits has no record.
        name = f"{row['asset']} {row['to']}{row.get('version', '')}"
        return place_of(row["at"], row["record"] or sha256(name.encode()).hex())

    return _all_or_page(rows, place, "to", chosen)


def _all_or_page(
    rows: list[Any], place: Callable[[Any], tuple[int, str]], member: str, chosen: ResolvedFilter
) -> ListPage:
    """All entries in their own order; or, if a time or a number is chosen, a page with the newest first."""
    if not (chosen.wanted.since or chosen.wanted.before or chosen.wanted.limit):
        return ListPage(rows)
    return page_of_rows(rows, place, lambda row: str(row[member]), chosen)


def lineage(core: CoalitionCore, target: bytes, wanted: ListFilter) -> Lineage:
    """The lineage of a version. If the reader chooses versions, a page of them, the newest first.

    Raises:
        Refused: as `ancestry.lineage`, or `form_invalid`.
    """
    if wanted == ListFilter():
        return ancestry.lineage(core, target)
    chosen = ResolvedFilter.of(
        core, wanted, ("promoted", "quarantined", "rolled_back", "execute", "restrict")
    )

    def is_wanted(version: VerifiedRecord[MaterializationRecord]) -> bool:
        holder = core.coalitions.holder(version.id, core)
        state, intent = version.header.governance, holder.holdings.get(version.body.intent, Intent)
        if not (
            chosen.of_member(version.member)
            and chosen.of_assets([version.body.asset])
            and chosen.of_classes(state.data_classes if state is not None else ())
            and chosen.of_people(_people(holder, intent) if intent is not None else ())
        ):
            return False
        row = ancestry.version_row(holder, version) if wanted.outcome else None
        return row is None or chosen.of_outcome(row["state"], row.get("mode", ""))

    return ancestry.lineage(
        core,
        target,
        lambda versions: _record_page((version for version in versions if is_wanted(version)), chosen),
    )

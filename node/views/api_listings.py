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
from comity.node.derived_state.approvers import get_signing_credential, list_intent_approvals
from comity.node.derived_state.intent_status import (
    SEEN,
    find_latest_decision,
    get_governance_at_time,
    get_intent_governance,
    get_output_data_classes,
)
from comity.node.views import lineage as ancestry
from comity.node.views import node_state as views
from comity.node.views import owner_statements, waiting_list
from comity.node.views.intents_and_decisions import (
    build_decision_summary,
    build_intent_summary,
    get_decision_outcome,
)
from comity.node.views.paging import ResolvedFilter, build_sort_key, paginate_rows, paginate_stored_records
from comity.node.views.releases import list_release_entries as copies_agreed
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Permit, Refusal
from comity.protocol.serialization.body_decoding import decode_body, try_decode_record
from comity.protocol.serialization.envelope import SignedRecord
from comity.protocol.serialization.identifiers import is_pattern_within, sha256
from comity.protocol.serialization.verified import AnyRecord, Decision, VerifiedRecord, is_decision

if TYPE_CHECKING:
    from comity.node.client.responses import IntentSummary
    from comity.node.client.version_responses import Lineage

_OUTCOMES: Final = ("execute", "restrict", "refuse")
_STATES: Final = ("in force", "not yet", "expired", "revoked", "suspended")


def list_intents(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Intents, the newest first."""
    chosen = ResolvedFilter.from_selection(core, wanted, (*_OUTCOMES, "defer", *get_args(IntentStatus)))

    def build_row(record: SignedRecord) -> object:
        if (
            not _matches_asset_filter(record, chosen)
            or (asked := core.holdings.get(record.id, Intent)) is None
        ):
            return None
        shown = (
            build_intent_summary(core, asked)
            if _matches_filter_at_decision_time(core, asked, chosen)
            else None
        )
        return shown if shown is None or chosen.matches_outcome(*_iter_outcome_labels(core, shown)) else None

    return paginate_stored_records(core, ("intent",), chosen, build_row)


def _iter_outcome_labels(core: CoalitionCore, row: IntentSummary) -> Iterator[str]:
    """The standing of an intent, and its outcome; for a partner's undecided intent, this organization's vote."""
    yield row["standing"]
    if row["standing"] == SEEN:
        yield row["own_vote"]
    elif row["standing"] == "deferred":
        yield "defer"
    elif row["standing"] in {"permitted", "refused"}:
        intent = core.holdings.get(bytes.fromhex(row["intent"]), Intent)
        decision = find_latest_decision(core, intent) if intent is not None else None
        if intent is not None and decision is not None:
            yield get_decision_outcome(decision.body, intent.body)


def list_decisions(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Permits and refusals, the newest first."""
    chosen = ResolvedFilter.from_selection(core, wanted, (*_OUTCOMES, "permitted", "refused"))
    only_by_record = ListFilter(wanted.since, wanted.before, member=wanted.member, limit=wanted.limit)

    def build_row(record: SignedRecord) -> object:
        if wanted != only_by_record:
            body = decode_body(record) if record.body_bytes is not None else None
            asked = core.store.get([body.intent]) if isinstance(body, Permit | Refusal) else []
            if not asked or not _matches_asset_filter(asked[0], chosen):
                return None
        held = core.holdings.get(record.id)
        if not is_decision(held):
            return None
        intent = core.holdings.get(held.body.intent, Intent)
        if wanted != only_by_record and (
            intent is None or not _matches_filter_at_decision_time(core, intent, chosen, held)
        ):
            return None
        shown = build_decision_summary(core, held)
        standing = "refused" if shown["outcome"] == "refuse" else "permitted"
        return shown if chosen.matches_outcome(shown["outcome"], standing) else None

    return paginate_stored_records(core, ("permit", "refusal"), chosen, build_row)


def _matches_asset_filter(intent: SignedRecord, chosen: ResolvedFilter) -> bool:
    """Whether an intent is about wanted assets. This reads the record without a check of its signature."""
    if not chosen.pattern:
        return True
    asked = try_decode_record(intent, Intent)
    return asked is not None and chosen.matches_assets(group.asset for group in asked.body.classes)


def _matches_filter_at_decision_time(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    chosen: ResolvedFilter,
    decision: Decision | None = None,
) -> bool:
    """As `_is_wanted`, with the classes that the data had at the time of the decision."""
    then = get_intent_governance(core, intent, decision) if chosen.wanted.data_class else None
    return _matches_class_and_person_filters(core, intent, chosen, then)


def _matches_class_and_person_filters(
    core: CoalitionCore, intent: VerifiedRecord[Intent], chosen: ResolvedFilter, governance: Governance | None
) -> bool:
    """Whether an intent is about data of a wanted class, and of a wanted person: the requester or an approver."""
    if chosen.wanted.data_class:
        classes = get_output_data_classes(core, intent.body, governance).values()
        if not chosen.matches_classes(name for names in classes for name in names):
            return False
    return chosen.matches_people(_iter_requester_and_approvers(core, intent))


def _iter_requester_and_approvers(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[str]:
    yield intent.body.requester
    for approval in list_intent_approvals(core, intent):
        credential = get_signing_credential(core, approval)
        if credential is not None:
            yield credential.subject


def list_waiting_requests(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Everything that waits, the oldest first."""
    chosen = ResolvedFilter.from_selection(core, wanted, ("defer", *sorted(UNDECIDED), SEEN, "unasked"))

    def matches_filter(row: Any) -> bool:
        record = core.holdings.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        return (
            chosen.matches_member(row["member"])
            and chosen.matches_assets(output["asset"] for output in row["assets"])
            and chosen.matches_outcome(*_iter_outcome_labels(core, row))
            and (
                chosen.matches_people([row["requester"]])
                and chosen.matches_classes(_iter_row_data_classes(core, row))
                if record is None
                else _matches_class_and_person_filters(core, record, chosen, core.holdings.get_governance())
            )
        )

    rows = [row for row in waiting_list.collect_all_waiting(core) if matches_filter(row)]
    page = paginate_rows(rows, _build_waiting_sort_key, lambda row: str(row["member"]), chosen)
    return ListPage(waiting_list.annotate_differing_inputs(core, page.rows[::-1]), page.next)


def _iter_row_data_classes(core: CoalitionCore, row: Any) -> Iterator[str]:
    """The data classes that the policies in force give the assets of a row without an intent."""
    rules = (bundle.find_asset_rule(output["asset"]) for bundle in core.policies for output in row["assets"])
    return (rule.data_class for rule in rules if rule is not None)


def _build_waiting_sort_key(row: Any) -> tuple[int, str]:
    # A step of a held run may have no intent yet.
    named = row["intent"] or row.get("version")
    return build_sort_key(row["at"], named or sha256(f"{row['run']} {row['step']}".encode()).hex())


def list_revocations(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Revocations and suspensions, the newest first."""
    chosen = ResolvedFilter.from_selection(core, wanted, ("revocation", "suspension"))
    records = [
        record
        for kind in ("revocation", "suspension")
        for record in core.holdings.state.list_by_kind(kind)
        if chosen.matches_member(record.member)
        and chosen.matches_outcome(kind)
        and (
            not (wanted.person or wanted.asset or wanted.data_class)
            or _matches_revocation_filter(core, record, chosen)
        )
    ]
    page = _paginate_records(records, chosen)
    return ListPage([taken_back.build_revocation_entry(core, record) for record in page.rows], page.next)


def _paginate_records(records: Iterable[AnyRecord], chosen: ResolvedFilter) -> ListPage:
    return paginate_rows(
        records, lambda r: build_sort_key(r.header.at, r.id.hex()), lambda r: r.member, chosen
    )


def _matches_revocation_filter(core: CoalitionCore, revocation: AnyRecord, chosen: ResolvedFilter) -> bool:
    """Whether a revocation names a record about the wanted person, assets and class of authority."""
    for subject in revocation.header.subject:
        held = core.holdings.get(subject)
        body: Any = held.body if held is not None else None
        assets = getattr(body, "assets", None) or filter(None, [getattr(body, "asset", "")])
        if (
            chosen.matches_people([getattr(body, "subject", "")])
            and chosen.matches_patterns(assets)
            and chosen.wanted.data_class in ("", *getattr(body, "classes", ()))
        ):
            return True
    return False


def list_credentials(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Credentials, this organization's first. For a page, or for some time, the last that began are first."""
    chosen = ResolvedFilter.from_selection(core, wanted, (*_STATES, "replaced", "void"))
    rows: list[Any] = [
        row
        for row in views.list_credential_entries(core)
        if chosen.matches_member(row["member"])
        and chosen.matches_patterns(row["assets"])
        and wanted.data_class in ("", *row["classes"])
        and chosen.matches_outcome(row["state"])
        and chosen.matches_people([row["subject"]])
    ]
    return _paginate_if_requested(
        rows, lambda row: build_sort_key(row["not_before"], row["credential"]), "member", chosen
    )


def list_transitions(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Statements of owners about their data, in the order of `credentials`."""
    chosen = ResolvedFilter.from_selection(core, wanted, _STATES)
    rows: list[Any] = [
        row
        for row in owner_statements.list_transition_entries(core)
        if chosen.matches_member(row["member"])
        and chosen.matches_patterns([row["asset"]])
        and chosen.matches_classes(_iter_pattern_data_classes(core, row["asset"], row["not_before"]))
        and chosen.matches_outcome(row["state"])
        and not wanted.person
    ]
    return _paginate_if_requested(
        rows, lambda row: build_sort_key(row["not_before"], row["transition"]), "member", chosen
    )


def _iter_pattern_data_classes(core: CoalitionCore, pattern: str, since: int) -> Iterator[str]:
    """The data classes that assets matching a pattern have by the policies in force, or had at a time."""
    both = (core.holdings.get_governance(), get_governance_at_time(core, since))
    for bundle in (bundle for governance in both if governance is not None for bundle in governance.bundles):
        first = bundle.find_asset_rule(pattern)
        rules = (rule for rule in bundle.policy.assets if is_pattern_within(rule.pattern, pattern))
        yield from (rule.data_class for rule in (*rules, *([first] if first is not None else [])))


def list_releases(core: CoalitionCore, wanted: ListFilter) -> ListPage:
    """Agreements to copies for partners, and the copies that wait for one, by asset. A page has the newest first."""
    chosen = ResolvedFilter.from_selection(core, wanted, ("approved", "waiting", "declined", "outdated"))
    rows: list[Any] = [
        row
        for row in copies_agreed(core)
        if chosen.matches_member(row["to"])
        and chosen.matches_assets([row["asset"]])
        and chosen.matches_classes(row["data_classes"])
        and chosen.matches_outcome(row["state"])
        and chosen.matches_people(row["who"])
    ]

    def get_release_sort_key(row: Any) -> tuple[int, str]:
        # A copy that waits has no record.
        name = f"{row['asset']} {row['to']}{row.get('version', '')}"
        return build_sort_key(row["at"], row["record"] or sha256(name.encode()).hex())

    return _paginate_if_requested(rows, get_release_sort_key, "to", chosen)


def _paginate_if_requested(
    rows: list[Any], place: Callable[[Any], tuple[int, str]], member: str, chosen: ResolvedFilter
) -> ListPage:
    """All entries in their own order; or, if a time or a number is chosen, a page with the newest first."""
    if not (chosen.wanted.since or chosen.wanted.before or chosen.wanted.limit):
        return ListPage(rows)
    return paginate_rows(rows, place, lambda row: str(row[member]), chosen)


def get_filtered_lineage(core: CoalitionCore, target: bytes, wanted: ListFilter) -> Lineage:
    """The lineage of a version. If the reader chooses versions, a page of them, the newest first.

    Raises:
        Refused: as `ancestry.lineage`, or `form_invalid`.
    """
    if wanted == ListFilter():
        return ancestry.build_lineage(core, target)
    chosen = ResolvedFilter.from_selection(
        core, wanted, ("promoted", "quarantined", "rolled_back", "execute", "restrict")
    )

    def matches_filter(version: VerifiedRecord[MaterializationRecord]) -> bool:
        holder = core.coalitions.find_core_with_record(version.id, core)
        state, intent = version.header.governance, holder.holdings.get(version.body.intent, Intent)
        if not (
            chosen.matches_member(version.member)
            and chosen.matches_assets([version.body.asset])
            and chosen.matches_classes(state.data_classes if state is not None else ())
            and chosen.matches_people(
                _iter_requester_and_approvers(holder, intent) if intent is not None else ()
            )
        ):
            return False
        row = ancestry.build_version_row(holder, version) if wanted.outcome else None
        return row is None or chosen.matches_outcome(row["state"], row.get("mode", ""))

    return ancestry.build_lineage(
        core,
        target,
        lambda versions: _paginate_records(
            (version for version in versions if matches_filter(version)), chosen
        ),
    )

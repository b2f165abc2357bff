"""Applies the local API's filters and pagination to its lists.

The lists are intents, decisions, waiting requests, credentials, revocations, transitions, releases, and lineage. These
functions run on the worker thread.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, get_args

from comity.attestation.evaluation.evaluation_context import Governance
from comity.attestation.state_machines.tracked_intent import UNDECIDED_STATUSES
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
from comity.protocol.serialization.identifiers import are_patterns_overlapping, is_pattern_within, sha256
from comity.protocol.serialization.verified import AnyRecord, Decision, VerifiedRecord, is_decision

if TYPE_CHECKING:
    from comity.node.client.responses import IntentSummary
    from comity.node.client.version_responses import Lineage

_OUTCOMES: Final = ("execute", "restrict", "refuse")
_STATES: Final = ("in force", "not yet", "expired", "revoked", "suspended")


def list_intents(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the intents that match `selection`, newest first."""
    row_filter = ResolvedFilter.from_selection(
        core, selection, (*_OUTCOMES, "defer", *get_args(IntentStatus))
    )

    def build_row(record: SignedRecord) -> object:
        if (
            not _matches_asset_filter(record, row_filter)
            or (intent_record := core.record_set.get(record.id, Intent)) is None
        ):
            return None
        entry = (
            build_intent_summary(core, intent_record)
            if _matches_filter_at_decision_time(core, intent_record, row_filter)
            else None
        )
        return (
            entry if entry is None or row_filter.matches_outcome(*_iter_outcome_labels(core, entry)) else None
        )

    return paginate_stored_records(core, ("intent",), row_filter, build_row)


def _iter_outcome_labels(core: CoalitionCore, row: IntentSummary) -> Iterator[str]:
    """Yield the values that an outcome filter can match for an intent: its status, and its outcome if it has one.

    For a partner's undecided intent, this organization's vote is used as the outcome.
    """
    yield row["standing"]
    if row["standing"] == SEEN:
        yield row["own_vote"]
    elif row["standing"] == "deferred":
        yield "defer"
    elif row["standing"] in {"permitted", "refused"}:
        intent = core.record_set.get(bytes.fromhex(row["intent"]), Intent)
        decision = find_latest_decision(core, intent) if intent is not None else None
        if intent is not None and decision is not None:
            yield get_decision_outcome(decision.body, intent.body)


def list_decisions(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the permits and refusals that match `selection`, newest first."""
    row_filter = ResolvedFilter.from_selection(core, selection, (*_OUTCOMES, "permitted", "refused"))
    only_by_record = ListFilter(
        selection.since, selection.before, member=selection.member, limit=selection.limit
    )

    def build_row(record: SignedRecord) -> object:
        if selection != only_by_record:
            body = decode_body(record) if record.body_bytes is not None else None
            intent_records = core.store.get([body.intent]) if isinstance(body, Permit | Refusal) else []
            if not intent_records or not _matches_asset_filter(intent_records[0], row_filter):
                return None
        verified = core.record_set.get(record.id)
        if not is_decision(verified):
            return None
        intent = core.record_set.get(verified.body.intent, Intent)
        if selection != only_by_record and (
            intent is None or not _matches_filter_at_decision_time(core, intent, row_filter, verified)
        ):
            return None
        entry = build_decision_summary(core, verified)
        status = "refused" if entry["outcome"] == "refuse" else "permitted"
        return entry if row_filter.matches_outcome(entry["outcome"], status) else None

    return paginate_stored_records(core, ("permit", "refusal"), row_filter, build_row)


def _matches_asset_filter(intent: SignedRecord, row_filter: ResolvedFilter) -> bool:
    """Check whether any output of an intent matches a list's asset filter.

    The intent's signature is not verified.
    """
    if not row_filter.pattern:
        return True
    intent_record = try_decode_record(intent, Intent)
    return intent_record is not None and row_filter.matches_assets(
        group.asset for group in intent_record.body.classes
    )


def _matches_filter_at_decision_time(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    row_filter: ResolvedFilter,
    decision: Decision | None = None,
) -> bool:
    """Check whether an intent matches a list's filters by data class and by person.

    The intent's data classes are taken from the policies that were active when the intent was decided.
    """
    past_governance = get_intent_governance(core, intent, decision) if row_filter.wanted.data_class else None
    return _matches_class_and_person_filters(core, intent, row_filter, past_governance)


def _matches_class_and_person_filters(
    core: CoalitionCore,
    intent: VerifiedRecord[Intent],
    row_filter: ResolvedFilter,
    governance: Governance | None,
) -> bool:
    """Check whether an intent matches the data class and person filters.

    The person filter matches the intent's requester or any of its approvers.
    """
    if row_filter.wanted.data_class:
        classes = get_output_data_classes(core, intent.body, governance).values()
        if not row_filter.matches_classes(name for names in classes for name in names):
            return False
    return row_filter.matches_people(_iter_requester_and_approvers(core, intent))


def _iter_requester_and_approvers(core: CoalitionCore, intent: VerifiedRecord[Intent]) -> Iterator[str]:
    yield intent.body.requester
    for approval in list_intent_approvals(core, intent):
        credential = get_signing_credential(core, approval)
        if credential is not None:
            yield credential.subject


def list_waiting_requests(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the waiting requests that match `selection`, oldest first."""
    row_filter = ResolvedFilter.from_selection(
        core, selection, ("defer", *sorted(UNDECIDED_STATUSES), SEEN, "unasked")
    )

    def matches_filter(row: Any) -> bool:
        record = core.record_set.get(bytes.fromhex(row["intent"]), Intent) if row["intent"] else None
        return (
            row_filter.matches_member(row["member"])
            and row_filter.matches_assets(output["asset"] for output in row["assets"])
            and row_filter.matches_outcome(*_iter_outcome_labels(core, row))
            and (
                row_filter.matches_people([row["requester"]])
                and row_filter.matches_classes(_iter_row_data_classes(core, row))
                if record is None
                else _matches_class_and_person_filters(
                    core, record, row_filter, core.record_set.get_governance()
                )
            )
        )

    rows = [row for row in waiting_list.collect_all_waiting(core) if matches_filter(row)]
    page = paginate_rows(rows, _build_waiting_sort_key, lambda row: str(row["member"]), row_filter)
    return ListPage(waiting_list.annotate_differing_inputs(core, page.rows[::-1]), page.next)


def _iter_row_data_classes(core: CoalitionCore, row: Any) -> Iterator[str]:
    """Yield the data classes of the assets in one row of `comity waiting`, according to the active policies.

    This is the fallback for a row that has no intent to take the classes from.
    """
    rules = (bundle.find_asset_rule(output["asset"]) for bundle in core.policies for output in row["assets"])
    return (rule.data_class for rule in rules if rule is not None)


def _build_waiting_sort_key(row: Any) -> tuple[int, str]:
    # A step in a held run may not have an intent yet.
    row_id = row["intent"] or row.get("version")
    return build_sort_key(row["at"], row_id or sha256(f"{row['run']} {row['step']}".encode()).hex())


def list_revocations(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the revocations and suspensions that match `selection`, newest first."""
    row_filter = ResolvedFilter.from_selection(core, selection, ("revocation", "suspension"))
    records = [
        record
        for kind in ("revocation", "suspension")
        for record in core.record_set.state.list_by_kind(kind)
        if row_filter.matches_member(record.member)
        and row_filter.matches_outcome(kind)
        and (
            not (selection.person or selection.asset or selection.data_class)
            or _matches_revocation_filter(core, record, row_filter)
        )
    ]
    page = _paginate_records(records, row_filter)
    return ListPage([taken_back.build_revocation_entry(core, record) for record in page.rows], page.next)


def _paginate_records(records: Iterable[AnyRecord], row_filter: ResolvedFilter) -> ListPage:
    return paginate_rows(
        records, lambda r: build_sort_key(r.header.at, r.id.hex()), lambda r: r.member, row_filter
    )


def _matches_revocation_filter(
    core: CoalitionCore, revocation: AnyRecord, row_filter: ResolvedFilter
) -> bool:
    """Check whether a revocation targets a record that matches the person, asset, and authority class filters."""
    for subject in revocation.header.subject:
        verified = core.record_set.get(subject)
        body: Any = verified.body if verified is not None else None
        assets = getattr(body, "assets", None) or filter(None, [getattr(body, "asset", "")])
        if (
            row_filter.matches_people([getattr(body, "subject", "")])
            and row_filter.matches_patterns(assets)
            and row_filter.wanted.data_class in ("", *getattr(body, "classes", ()))
        ):
            return True
    return False


def list_credentials(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the credentials that match `selection`, starting with this organization's.

    If `selection` specifies a page or a time range, they are sorted by start of validity instead, newest first.
    """
    row_filter = ResolvedFilter.from_selection(core, selection, (*_STATES, "replaced", "void"))
    rows: list[Any] = [
        row
        for row in views.list_credential_entries(core)
        if row_filter.matches_member(row["member"])
        and row_filter.matches_patterns(row["assets"])
        and selection.data_class in ("", *row["classes"])
        and row_filter.matches_outcome(row["state"])
        and row_filter.matches_people([row["subject"]])
    ]
    return _paginate_if_requested(
        rows, lambda row: build_sort_key(row["not_before"], row["credential"]), "member", row_filter
    )


def list_transitions(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the owners' transitions that match `selection`, in the same order as `list_credentials`."""
    row_filter = ResolvedFilter.from_selection(core, selection, _STATES)
    rows: list[Any] = [
        row
        for row in owner_statements.list_transition_entries(core)
        if row_filter.matches_member(row["member"])
        and row_filter.matches_patterns([row["asset"]])
        and row_filter.matches_classes(_iter_pattern_data_classes(core, row["asset"], row["not_before"]))
        and row_filter.matches_outcome(row["state"])
        # The organization key signs a transition, so the signer is the member, as in `list_releases`.
        and row_filter.matches_people([row["member"]])
    ]
    return _paginate_if_requested(
        rows, lambda row: build_sort_key(row["not_before"], row["transition"]), "member", row_filter
    )


def _iter_pattern_data_classes(core: CoalitionCore, pattern: str, since: int) -> Iterator[str]:
    """Yield the data classes of the assets that match a pattern.

    Both the current policies and the policies that were active at the time `since` are consulted.
    """
    governances = (core.record_set.get_governance(), get_governance_at_time(core, since))
    for bundle in (
        bundle for governance in governances if governance is not None for bundle in governance.policies
    ):
        for rule in bundle.policy.assets:
            if are_patterns_overlapping(rule.pattern, pattern):
                yield rule.data_class
                if is_pattern_within(pattern, rule.pattern):
                    # An asset uses the first entry that matches it, so no later entry applies.
                    break


def list_releases(core: CoalitionCore, selection: ListFilter) -> ListPage:
    """List the releases to partners that match `selection`, including the copies that are awaiting approval.

    The list is ordered by asset. If `selection` specifies a page, it is ordered newest first instead.
    """
    row_filter = ResolvedFilter.from_selection(
        core, selection, ("approved", "ignored", "waiting", "declined", "outdated")
    )
    rows: list[Any] = [
        row
        for row in copies_agreed(core)
        if row_filter.matches_member(row["to"])
        and row_filter.matches_assets([row["asset"]])
        and row_filter.matches_classes(row["data_classes"])
        and row_filter.matches_outcome(row["state"])
        and row_filter.matches_people(row["who"])
    ]

    def get_release_sort_key(row: Any) -> tuple[int, str]:
        # A copy that is awaiting approval has no record.
        name = f"{row['asset']} {row['to']}{row.get('version', '')}"
        return build_sort_key(row["at"], row["record"] or sha256(name.encode()).hex())

    return _paginate_if_requested(rows, get_release_sort_key, "to", row_filter)


def _paginate_if_requested(
    rows: list[Any], sort_key: Callable[[Any], tuple[int, str]], member_field: str, row_filter: ResolvedFilter
) -> ListPage:
    """Paginate `rows` if the request's filter has a time range or a limit, and otherwise return all of them.

    A page is sorted newest first. An unpaginated list keeps its existing order.
    """
    if not (row_filter.wanted.since or row_filter.wanted.before or row_filter.wanted.limit):
        return ListPage(rows)
    return paginate_rows(rows, sort_key, lambda row: str(row[member_field]), row_filter)


def get_filtered_lineage(core: CoalitionCore, target: bytes, selection: ListFilter) -> Lineage:
    """Return a version's lineage or, if `selection` has any filter, one page of the matching versions, newest first.

    Raises:
        `RequestRefusedError`: with the code `form_invalid`, or for any reason that `ancestry.build_lineage` raises it.
    """
    if selection == ListFilter():
        return ancestry.build_lineage(core, target)
    row_filter = ResolvedFilter.from_selection(
        core, selection, ("promoted", "quarantined", "rolled_back", "execute", "restrict")
    )

    def matches_filter(version: VerifiedRecord[MaterializationRecord]) -> bool:
        holder = core.coalitions.find_core_with_record(version.id, core)
        state = version.header.governance
        intent = holder.record_set.get(version.body.intent, Intent)
        if not (
            row_filter.matches_member(version.member)
            and row_filter.matches_assets([version.body.asset])
            and row_filter.matches_classes(state.data_classes if state is not None else ())
            and row_filter.matches_people(
                _iter_requester_and_approvers(holder, intent) if intent is not None else ()
            )
        ):
            return False
        row = ancestry.build_version_row(holder, version) if selection.outcome else None
        return row is None or row_filter.matches_outcome(row["state"], row.get("mode", ""))

    return ancestry.build_lineage(
        core,
        target,
        lambda versions: _paginate_records(
            (version for version in versions if matches_filter(version)), row_filter
        ),
    )

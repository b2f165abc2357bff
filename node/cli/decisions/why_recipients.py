"""Finds the recipients of one person's rows, by searching the person index for each version that left.

The node lists the versions, and this process searches them, so the person's ID is never sent anywhere.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias

from comity.node.client.erasure_schemas import DeliveredNotice
from comity.node.client.person_index_schemas import IndexProblem
from comity.node.client.recipient_client import fetch_delivered_notices
from comity.node.client.transfer_schemas import (
    Channel,
    RecipientReport,
    Route,
    SentColumn,
    SubjectRecipient,
    Transfer,
    TransfersResponse,
    UnsearchedData,
    UnsearchedPeriod,
    WrittenExport,
)
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import PersonFinding, list_id_kinds, search_person
from comity.node.node_dir.told_times import find_notices_about
from comity.protocol.errors import ConfigError, StoreError
from comity.protocol.serialization.name_escaping import unescape_asset_names

if TYPE_CHECKING:
    from comity.node.client.node_client import NodeClient

_Sent: TypeAlias = list[tuple[Route, Transfer]]


def name_id_kinds(home: NodeDirectory, member: str) -> dict[str, str]:
    """Return the node's kinds of ID, by the name that `--id-kind` accepts."""
    try:
        kinds = list_id_kinds(home)
    except StoreError:
        # The search then reports every version as unreadable.
        return {}
    named: dict[str, str] = {}
    for kind in kinds:
        short = unescape_asset_names(kind.removeprefix(f"{member}/"))
        named[unescape_asset_names(kind) if short in kinds else short] = kind
    return named


def select_id_kinds(known: Mapping[str, str], requested: Sequence[str]) -> dict[str, str]:
    """Return the kinds to search. There are none if the node has several, and the user has named none.

    Raises:
        `ConfigError`: if a requested kind is unknown.
    """
    if not requested:
        return dict(known) if len(known) == 1 else {}
    names = [name if name in known else name.casefold() for name in requested]
    if not set(names) <= known.keys():
        # Don't repeat the value, which may be a person's ID in the wrong place.
        raise ConfigError(f"--id-kind must be one of this node's kinds of ID: {', '.join(known) or 'none'}.")
    return {name: known[name] for name in names}


def find_recipients(
    client: NodeClient,
    home: NodeDirectory,
    transfers: TransfersResponse,
    person: str,
    id_kinds: Sequence[str],
    period: range,
) -> RecipientReport:
    """Search the transfers in a period for a person."""
    known_kinds = name_id_kinds(home, transfers.member)
    kinds = select_id_kinds(known_kinds, id_kinds)
    sent = [(route, transfer) for route, listed in transfers.routes for transfer in listed]
    findings = _search_versions(home, {each.record for _, each in sent}, kinds.values(), person)

    # Sort each transfer in the period by its result.
    matches = defaultdict[tuple[str | bool, ...], _Sent](list)
    written = defaultdict[str, list[Transfer]](list)
    uploaded = {transfer.record for route, transfer in sent if route.channel == "upload"}
    gaps = defaultdict[tuple[str, Channel, str, IndexProblem], _Sent](list)
    searched = set[str]()
    for route, transfer in sent:
        if transfer.at not in period:
            continue
        finding = findings[transfer.record]
        if finding.problem is not None:
            name = route.name or route.destination
            gaps[route.asset, route.channel, name, finding.problem].append((route, transfer))
            continue
        # Writing an export shows no recipient, unless its entry declares one. An upload is listed separately.
        if route.channel == "export" and not route.name:
            if finding.columns and transfer.record not in uploaded:
                written[route.asset].append(transfer)
            continue
        searched.add(transfer.record)
        if finding.columns:
            identity = (route.key, route.name, route.destination, route.purpose, route.basis)
            matches[*identity, finding.is_other_spelling].append((route, transfer))

    recipients = [_summarize_recipient(group, findings) for group in matches.values()]
    not_searched = [_summarize_gap(key[-1], gaps[key]) for key in sorted(gaps)]
    notices = fetch_delivered_notices(client)
    for recipient in recipients:
        _add_erasure_status(recipient, home, notices, kinds.values(), person, sent, findings)

    # The answer covers only the time for which the node has records.
    earliest = min((each.at for _, each in sent), default=transfers.records_since)
    end = min(period.stop - 1, transfers.now)
    start = max(period.start, min(earliest, transfers.records_since))
    unknown = [
        UnsearchedPeriod(start=max(each["start"], start), end=min(each["end"], end), reason=each["reason"])
        for each in transfers.unknown_periods
        if each["start"] <= end and each["end"] >= start
    ]
    is_incomplete = (
        any(gap["is_personal"] for gap in not_searched)
        or any(each["reason"] != "pruned" for each in unknown)
        or bool(transfers.unavailable_coalitions)
    )
    return {
        "is_complete": not is_incomplete,
        "period_start": start,
        "period_end": end,
        "id_kinds": list(kinds),
        "other_id_kinds": [name for name in known_kinds if name not in kinds],
        "versions_searched": len(searched),
        "recipients": sorted(recipients, key=lambda each: (each["first_at"], each["name"], each["basis"])),
        "written_exports": [_summarize_written(asset, written[asset]) for asset in sorted(written)],
        "not_searched": not_searched,
        "unknown_periods": unknown,
        "unavailable_coalitions": transfers.unavailable_coalitions,
    }


def _search_versions(
    home: NodeDirectory, records: set[str], kinds: Collection[str], person: str
) -> dict[str, PersonFinding]:
    """Return a finding for each record's ID, including the empty one of a transfer that has no version."""
    ids = [bytes.fromhex(record) for record in records if record]
    results = [search_person(home, ids, kind, person) for kind in kinds or [""]]
    findings = {
        record.hex(): min((result[record] for result in results), key=_rank_finding) for record in ids
    }
    return findings | {"": PersonFinding(problem="not_indexed")}


def _rank_finding(finding: PersonFinding) -> int:
    """Order one version's findings for several kinds of ID, so that the one that decides is the lowest."""
    if finding.columns:
        return 1 if finding.is_other_spelling else 0
    if finding.problem is None:
        return 3
    return 4 if finding.problem == "other_kind" else 2


def _add_erasure_status(
    recipient: SubjectRecipient,
    home: NodeDirectory,
    notices: Sequence[DeliveredNotice],
    kinds: Collection[str],
    person: str,
    sent: _Sent,
    findings: Mapping[str, PersonFinding],
) -> None:
    """Set when a recipient was told. That counts only if it got no rows afterward, even outside the period."""
    last = 0
    is_mixed = False
    for route, transfer in sent:
        if route.key != recipient["key"]:
            continue
        finding = findings[transfer.record]
        if finding.columns and finding.is_other_spelling == recipient["is_other_spelling"]:
            last = max(last, transfer.at)
            is_mixed = is_mixed or finding.is_mixed

    own = [notice for notice in notices if notice.recipient == recipient["key"] and notice.at >= last]
    times = defaultdict[str, list[int]](list)
    for kind in kinds:
        for notice in find_notices_about(home, own, kind, person, is_exact=is_mixed):
            times[notice.outcome].append(notice.at)
    recipient["told_by_hand_at"] = min(times["told_by_hand"], default=None)
    if not recipient["is_other_spelling"]:
        recipient["told_at"] = min(times["told"], default=None)
        recipient["is_still_sent"] = bool(times["still_sent"]) and not times["told"]


def _summarize_recipient(group: _Sent, findings: Mapping[str, PersonFinding]) -> SubjectRecipient:
    first = group[0][0]
    times = [transfer.at for _, transfer in group]
    routes = dict.fromkeys(route for route, _ in sorted(group, key=lambda each: each[1].at))
    columns = dict.fromkeys(column for route in routes for column in route.columns)

    # Writing an export and uploading it are two records of the same delivery.
    by_channel = defaultdict[Channel, set[str]](set)
    for route, transfer in group:
        by_channel[route.channel].add(transfer.delivery)
    written = len(by_channel.pop("export", ()))
    return {
        "name": first.name,
        "key": first.key,
        "contact": first.contact,
        "destination": first.destination,
        "purpose": first.purpose,
        "basis": first.basis,
        "assets": sorted({route.asset for route in routes}),
        "columns": [SentColumn(name=name, treatment=treatment) for name, treatment in columns],
        "first_at": min(times),
        "last_at": max(times),
        "deliveries": max(written, sum(map(len, by_channel.values()))),
        "told_at": None,
        "told_by_hand_at": None,
        "is_still_sent": False,
        "is_other_spelling": findings[group[0][1].record].is_other_spelling,
    }


def _summarize_written(asset: str, group: Sequence[Transfer]) -> WrittenExport:
    times = [transfer.at for transfer in group]
    count = len({transfer.delivery for transfer in group})
    return {"asset": asset, "first_at": min(times), "last_at": max(times), "times": count}


def _summarize_gap(problem: IndexProblem, group: _Sent) -> UnsearchedData:
    first = group[0][0]
    times = [transfer.at for _, transfer in group]
    return {
        "asset": first.asset,
        "channel": first.channel,
        "recipient": first.name or first.destination,
        "problem": problem,
        # Only data about people is ever indexed.
        "is_personal": problem != "not_indexed" or any(route.is_personal for route, _ in group),
        "first_at": min(times),
        "last_at": max(times),
        "times": len({transfer.delivery for _, transfer in group}),
    }

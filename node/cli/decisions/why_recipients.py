"""Finds the recipients of one person's rows, by searching the person index for each version that left.

The node lists the versions, and this process searches them, so the person's ID is never sent anywhere.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias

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
)
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import PersonFinding, list_id_kinds, search_person
from comity.node.node_dir.told_times import find_told_times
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
    matches = defaultdict[tuple[str, ...], _Sent](list)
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
        searched.add(transfer.record)
        if finding.columns:
            identity = (route.key, route.name, route.destination, route.purpose, route.basis)
            matches[identity].append((route, transfer))

    recipients = [_summarize_recipient(group) for group in matches.values()]
    not_searched = [_summarize_gap(key[-1], gaps[key]) for key in sorted(gaps)]

    # A notice counts only if the recipient got no rows of the person afterward, even outside the period.
    notices = fetch_delivered_notices(client)
    told = [find_told_times(home, notices, kind, person) for kind in kinds.values()]
    for recipient in recipients:
        key = recipient["key"]
        if times := [at for by_recipient in told for at in by_recipient.get(key, ())]:
            last = max(each.at for route, each in sent if route.key == key and findings[each.record].columns)
            recipient["told_at"] = min((at for at in times if at >= last), default=None)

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
        return 0
    if finding.problem is None:
        return 2
    return 3 if finding.problem == "other_kind" else 1


def _summarize_recipient(group: _Sent) -> SubjectRecipient:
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
    }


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

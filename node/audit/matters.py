"""Find the matters of a period among records, each with the records about it that its rows need."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable, Iterator, Sequence

from comity.attestation.judgement.approvals import DECLINED
from comity.attestation.machines.releasing import RELEASED_TO, subject_of
from comity.node.audit.past import Find
from comity.node.audit.rows import Matter
from comity.node.store.history import History, Stored
from comity.protocol.execution import Actuation
from comity.protocol.limits import ASK_AGE_S_MAX

READ_MAX = 20_000
"""Records that stay in memory beside those of the bundle that is being made."""
About = Callable[[bytes], Sequence[Stored]]


def by_subject(records: Iterable[Stored]) -> About:
    """Return a function that finds those of some records whose header names a subject."""
    found: dict[bytes, list[Stored]] = {}
    for each in records:
        for subject in each.header.subject:
            found.setdefault(subject, []).append(each)
    return lambda subject: found.get(subject, ())


def request(intent: Stored, about: About, against: About) -> Matter:
    """The matter of an intent. Only its own organization decides on it, and records its results.

    Args:
        against: finds the revocations of a record, and the actuations that take a version back.
    """
    member, found, votes = intent.header.member, list[Stored](), dict[str, Stored]()
    is_decided = False
    for each in about(intent.id):
        kind, body = each.header.kind, each.body
        if kind == "vote" and body.intent == intent.id:
            other = votes.setdefault(each.header.member, each)
            if (body.t, each.id) > (other.body.t, other.id):
                votes[each.header.member] = each
        elif kind in ("permit", "refusal") and (each.header.member, body.intent) == (member, intent.id):
            is_decided = True
            made = [one for one in about(each.id) if _is_version(one) and one.header.member == member]
            back = [one for version in made for one in against(version.id) if one.header.kind == "actuation"]
            found += (each, *made, *(one for one in back if one.header.member == member))
        elif kind == "observation" and body.claim in ("approval", DECLINED):
            found += (each, *against(each.id))
    if not is_decided:
        found += (*votes.values(), *against(intent.id))
    return Matter(intent, found)


def copy(said: Stored, version: Stored | None, against: About) -> Matter:
    """The matter of a copy, or of an agreement to copies, with a version if that is of the asset."""
    fits = (
        version is not None
        and _is_version(version)
        and said.header.subject[:1] in ((version.id,), (subject_of(version.body.asset),))
    )
    return Matter(said, [*([version] if version is not None and fits else []), *against(said.id)])


def is_about_copies(record: Stored) -> bool:
    is_claimed = record.header.kind == "observation" and record.body.claim == RELEASED_TO
    return is_claimed and record.header.outcome in ("approved", "observed") and bool(record.header.subject)


def _is_version(record: Stored) -> bool:
    return record.header.outcome == "promoted" and isinstance(record.body, Actuation)


def matters(store: History, since: int, before: int) -> Iterator[Matter]:
    """The requests that were made or voted on in a period, and its copies, the oldest first."""
    against = by_subject(store.governance("revocation", "actuation"))
    newest = {subject_of(asset): version for asset, version in store.newest_versions().items()}
    intents = store.between("intent", since - ASK_AGE_S_MAX, before)
    copies = filter(is_about_copies, store.between("observation", since, before))
    for root in heapq.merge(intents, copies, key=lambda each: each.header.at):
        store.read[root.id] = root
        if root.header.kind == "observation":
            subject = root.header.subject[0]
            version = (
                _version_at(store.find, newest[subject], root) if subject in newest else store.find(subject)
            )
            yield copy(root, version, against)
            continue
        matter = request(root, store.about, against)
        times = (each.header.at for each in matter.about if each.header.kind in ("vote", "permit", "refusal"))
        if root.header.at >= since or any(since <= at < before for at in times):
            yield matter
        elif len(store.read) > READ_MAX:
            store.read.clear()


def _version_at(find: Find, newest: bytes, said: Stored) -> Stored | None:
    """The version that was the newest when somebody agreed to copies, or else the first one that is held."""
    version = find(newest)
    while version is not None and version.header.at > said.header.at and version.body.previous is not None:
        earlier = find(version.body.previous)
        if earlier is None or not _is_version(earlier):
            break
        version = earlier
    return version

"""Ends the periods of lists: fails the own versions that were made before a list excluded somebody.

The node never sees a subject. All versions of a list have their index under one key, so it compares the hashes. Nothing
is stored: a new process reads the same records, and so catches up with periods that ended meanwhile.
`node/core/aftermath.py` carries the failures on to descendants.

Spec: docs/spec/lineage.md section 5.1.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache, partial
from itertools import product
from typing import Final
from weakref import WeakKeyDictionary

import structlog

from comity.attestation.machines.aftermath import out_of_date, taken_back
from comity.attestation.policy.rules import compile_rules
from comity.node.client.problems import id_in_form
from comity.node.client.value_forms import LISTED_BYTES
from comity.node.clock import DAY_S
from comity.node.core.aftermath import report_out_of_date
from comity.node.core.core import Core
from comity.node.core.crossed import key_of
from comity.node.facts.assets import asset_id
from comity.node.facts.versions import run_behind, work_on
from comity.node.home import subject_indexes
from comity.node.home.home import Home
from comity.node.intents.drafting.deciders import newest_version
from comity.node.intents.drafting.lists import list_obligations
from comity.node.store.rows import Filed, in_pages
from comity.protocol.contradictions import Slot
from comity.protocol.errors import ConfigError, DecodeError
from comity.protocol.execution import Actuation, Start
from comity.protocol.extracts import source_of
from comity.protocol.governance import OwnerPolicy, Policy
from comity.protocol.outcome import Obligation
from comity.protocol.pooling.figures import EXTRACT_TYPE
from comity.protocol.value_obligations import LISTS, PERIOD, WITHOUT_LISTED, period_of
from comity.protocol.verified import VerifiedRecord, only

log = structlog.get_logger("comity.node")

FAILED_TOGETHER: Final = 32
"""Versions whose reports are synced together, before other work gets its turn."""
READ_TOGETHER: Final = 200
"""Records that are read before other work gets its turn."""
_Held = tuple[Core, VerifiedRecord[Actuation]]


@dataclass(frozen=True, slots=True)
class _List:
    """A version of a list. `content` is None if no digest binds it."""

    slot: Slot
    at: int
    realm: str
    index: bytes
    content: bytes | None
    record: tuple[Core, bytes] = field(compare=False)


@dataclass(frozen=True, slots=True)
class _Filtered:
    """A version, or an agent's extract, to which a list was applied. `days` is the period of its permit."""

    core: Core
    id: bytes
    asset: str
    days: int | None


_Under = tuple[_List, str, str]
"""A version of a list, the code of the obligation, and the realm of the versions that it was applied to."""


@dataclass(slots=True)
class _Known:
    """The records that a node has read so far.

    Attributes:
        places: the rows of each store that were read for a list.
        regained: the versions that `_add_regained` has read.
        filtered: the versions that are not out of date yet.
        began: the index of the newest list, with the result of `_began` for it.
        excludes: by two indexes and a code, whether that change of a list excludes somebody.
    """

    revocations: int = -1
    places: defaultdict[tuple[Core, _List], set[int]] = field(default_factory=lambda: defaultdict(set))
    regained: set[tuple[str, bytes]] = field(default_factory=set[tuple[str, bytes]])
    filtered: defaultdict[_Under, set[_Filtered]] = field(default_factory=lambda: defaultdict(set))
    began: dict[_Under, tuple[bytes, int | None]] = field(
        default_factory=dict[_Under, tuple[bytes, int | None]]
    )
    excludes: dict[tuple[bytes, bytes, str], bool] = field(
        default_factory=dict[tuple[bytes, bytes, str], bool]
    )


_KNOWN: Final = WeakKeyDictionary[object, _Known]()


def index_salts(core: Core, home: Home, start: str, partition: str) -> list[str]:
    """The salts that the index of a new version may have. A list keeps that of its last version, which comes first."""
    start_id, salts = id_in_form(start, "start"), [subject_indexes.salt_of(start, partition)]
    started = None if partition else core.coalitions.holder(start_id, core).holdings.get(start_id, Start)
    if started is None or started.body.asset not in _lists_named(core, "_listed"):
        return salts
    before = newest_version(core.coalitions, started.body.asset, "", started.header.realm)
    indexes = (made.body.subjects for made in (before.records.values() if before else ()))
    headings = (subject_indexes.heading_in(home, each) for each in indexes if each is not None)
    return [*(each.salt for each in headings if each is not None), *salts]


def _lists_named(core: Core, word: str) -> set[str]:
    """The lists in all rules, in force or not, whose text has a word."""
    texts = {r.body.rules for each in core.coalitions for r in each.holdings.every(Policy)}
    texts |= {r.body.rules for each in core.coalitions for r in each.holdings.every(OwnerPolicy)}
    return {asset_id(core, name) for text in texts if word in text for name in _names_in(text)}


@lru_cache(maxsize=256)
def _names_in(text: str) -> frozenset[str]:
    try:
        terms = [term for rule in compile_rules(text).rules for term in rule.effects.obliges]
    except DecodeError:
        return frozenset()
    return frozenset(str(term.parameters.get("list")) for term in terms if term.code in LISTS)


def end_periods(core: Core, home: Home) -> Iterator[bool | None]:
    """Fail the versions whose period has ended. Yields None while it reads, so that other work gets its turn."""
    names = () if core.is_set_back else sorted(_lists_named(core, PERIOD))
    revocations = sum(each.holdings.state.count("revocation") for each in core.coalitions)
    known = _KNOWN.setdefault(core.coalitions, _Known())
    if known.revocations != revocations:
        # A report may have been withdrawn, although the list still excludes somebody.
        known = _KNOWN[core.coalitions] = _Known(revocations, began=known.began, excludes=known.excludes)
    for asset in names:
        versions = yield from _versions_of(core, asset)
        for number, each in enumerate(versions, 1):
            yield from _read_filtered(core, known, each)
            if number % READ_TOGETHER == 0:
                yield None
        if versions:
            _add_regained(core, known, versions)
            yield from _end(core, home, known, versions)
    yield True


def _versions_of(core: Core, asset: str) -> Generator[None, None, list[_List]]:
    """The versions of an own list in all coalitions, the oldest first."""
    found: dict[Slot, _List] = {}
    for each in core.coalitions:
        for page in in_pages(partial(each.store.versions, each.coalition, asset), READ_TOGETHER):
            for row in (row for row in page if row.member == core.identity.member):
                made, header = row.read(Actuation), row.read_header()
                if made is not None and header is not None and made.subjects and not made.partition:
                    slot = (row.member, asset, "", made.generation)
                    content = None if made.content.bound_by == "nothing" else made.content.digest
                    found[slot] = _List(slot, row.at, header.realm, made.subjects, content, (each, row.id))
            yield
    return [found[slot] for slot in sorted(found)]


def _read_filtered(core: Core, known: _Known, listed: _List) -> Iterator[None]:
    """Note the new records that name a version of a list as an input, also across a crossing."""
    for each in core.coalitions:
        used = (*each.holdings.promoted_in(listed.slot), key_of(each.coalition, listed.slot))
        seen = known.places[each, listed]
        places = sorted(each.store.readers(used) - seen)
        for first in range(0, len(places), READ_TOGETHER):
            for row in each.store.at_places(places[first : first + READ_TOGETHER]):
                _add_filtered(each, known, listed, row)
                seen.add(row.place)
            yield


def _add_filtered(core: Core, known: _Known, listed: _List, row: Filed) -> None:
    is_own = (row.kind, row.member) == ("actuation", core.identity.member)
    made, header = (row.read(Actuation), row.read_header()) if is_own else (None, None)
    if made is None or header is None or header.governance is None:
        return
    if _is_extract(made) or (header.outcome == "promoted" and not _is_old(core, row.id)):
        for term in _naming(core, header.governance.restrictions, listed):
            days = period_of(term.code, term.parameters)
            known.filtered[listed, term.code, header.realm].add(_Filtered(core, row.id, made.asset, days))


def _is_extract(made: Actuation) -> bool:
    return bool(source_of(made.asset)) or made.content.media_type == EXTRACT_TYPE


def _is_old(core: Core, version: bytes) -> bool:
    return out_of_date(core.holdings, version, core.clock.now())


def _naming(core: Core, terms: Iterable[Obligation], listed: _List) -> list[Obligation]:
    lists = (term for term in terms if term.code in LISTS)
    return [term for term in lists if asset_id(core, str(term.parameters.get("list"))) == listed.slot[1]]


def _in_force(core: Core, asset: str, listed: _List) -> list[Obligation]:
    """The obligations with a list that the rules in force can put on an asset."""
    policies = (policy for each in core.coalitions.present() for policy in each.policies)
    return _naming(core, (term for each in policies for term in list_obligations(each, asset)), listed)


def _add_regained(core: Core, known: _Known, versions: Sequence[_List]) -> None:
    """Note the versions between a backup and its restore that partners have sent back. The list that they read is lost.

    They count as made under the list of the backup, if a rule in force can apply to their asset.
    """
    asset = versions[0].slot[1]
    for restore, each in product(core.restored.read(), core.coalitions):
        find = partial(each.store.of_kind, "actuation", member=core.identity.member, since=restore.backup)
        before = (restore.at + 1, b"")
        while page := find(before=before):
            before = (page[-1].header.at, page[-1].id)
            lost = (r for r in page if r.header.outcome == "promoted" and not restore.predates(r))
            for made in each.holdings.get_all(
                (r.id for r in lost if (asset, r.id) not in known.regained), Actuation
            ):
                known.regained.add((asset, made.id))
                listed = next(
                    (
                        one
                        for one in reversed(versions)
                        if one.at <= made.header.at and one.at <= restore.backup
                    ),
                    versions[0],
                )
                for term in _in_force(core, made.body.asset, listed):
                    known.filtered[listed, term.code, made.header.realm].add(
                        _Filtered(each, made.id, made.body.asset, None)
                    )


def _end(core: Core, home: Home, known: _Known, versions: Sequence[_List]) -> Iterator[None]:
    """Fail the versions under one list whose period has ended."""

    @cache
    def days_in_force(asset: str, code: str) -> int | None:
        """A rule may have got its period later. The node cannot tell which rule applied, so all have to name one."""
        found = [period_of(code, t.parameters) for t in _in_force(core, asset, versions[0]) if t.code == code]
        return None if None in found or not found else max(days or 0 for days in found)

    sound, now = [each for each in versions if not _is_taken_back(*each.record)], core.clock.now()
    settled: dict[tuple[str, str, str], set[_List]] = {}
    for key, filtered in list(known.filtered.items()):
        listed, code, realm = key
        if not filtered or listed.slot[1] != versions[0].slot[1]:
            continue
        seen = (each for each in sound if each.realm in (realm, listed.realm))
        if (way := (code, realm, listed.realm)) not in settled:
            settled[way] = yield from _since_last_exclusion(home, known, seen, code)
        periods = {
            each: min(days)
            for each in (() if listed in settled[way] else filtered)
            if (days := [d for d in (each.days, days_in_force(each.asset, code)) if d is not None])
        }
        later = [e for e in (sound if periods else ()) if e.slot > listed.slot and e.realm in way[1:]]
        if not later or now < later[0].at + min(periods.values()) * DAY_S:
            continue
        if key not in known.began or known.began[key][0] != later[-1].index:
            known.began[key] = later[-1].index, (yield from _began(home, listed, later, code))
        began = known.began[key][1]
        ended = [
            e for e, days in periods.items() if began and now >= began + days * DAY_S and not _goes_on(e)
        ]
        for first in range(0, len(ended), FAILED_TOGETHER):
            _fail(ended[first : first + FAILED_TOGETHER])
            filtered.difference_update(ended[first : first + FAILED_TOGETHER])
            yield


def _since_last_exclusion(
    home: Home, known: _Known, versions: Iterable[_List], code: str
) -> Generator[None, None, set[_List]]:
    """The versions of a list after which no change has excluded anybody. Each change is compared only once."""
    found = list(versions)
    for place in range(len(found) - 1, 0, -1):
        if (key := (found[place - 1].index, found[place].index, code)) not in known.excludes:
            known.excludes[key] = _excluded(home, found[place - 1], found[place], code) != set()
            yield
        if known.excludes[key]:
            return set(found[place:])
    return set(found)


def _is_taken_back(core: Core, version: bytes) -> bool:
    made = core.holdings.get(version) if core.holdings.adverse_about({version}) else None
    return made is not None and bool(taken_back(core.holdings, made))


def _began(home: Home, listed: _List, later: Sequence[_List], code: str) -> Generator[None, None, int | None]:
    """When a list first excluded somebody whom one version admitted, and whom the newest still excludes.

    Returns None if there is nobody. A version that cannot be compared counts as one that excludes somebody.
    """
    newest = _excluded(home, listed, later[-1], code)
    for each in later if newest is None or newest else ():
        yield
        found = _excluded(home, listed, each, code)
        if found is None:
            log.warning("lists_not_compared", asset=listed.slot[1], generation=listed.slot[3])
        if found is None or (found if newest is None else found & newest):
            return each.at
    return None


def _excluded(home: Home, old: _List, new: _List, code: str) -> set[bytes] | None:
    """The hashes of the people whom one version of a list admits, and a later one excludes; None if that is unknown."""
    if old.index == new.index:
        return set()
    try:
        pair = [subject_indexes.listed(home, each.index, in_any_spelling=False) for each in (new, old)]
    except ConfigError:
        pair = []
    if pair and pair[0].key == pair[1].key:
        now, then = (
            {e.hashes[i : i + LISTED_BYTES] for i in range(0, len(e.hashes), LISTED_BYTES)} for e in pair
        )
        return now - then if code == WITHOUT_LISTED else then - now
    is_empty = bool(pair) and not pair[code != WITHOUT_LISTED].hashes
    return set() if is_empty or (old.content is not None and old.content == new.content) else None


def _fail(ended: Iterable[_Filtered]) -> None:
    """Publish a failed verification of some versions, in each coalition that has a record of them."""
    due: defaultdict[Core, dict[bytes, VerifiedRecord[Actuation]]] = defaultdict(dict)
    for holder, version in (each for filtered in ended for each in _versions_behind(filtered)):
        for core, made in ((holder, version), *holder.coalitions.twins(holder, version)):
            if not _is_old(core, made.id):
                due[core][made.id] = made
    for core, versions in due.items():
        core.publish([report_out_of_date(core, made) for made in versions.values()])
        for made in versions.values():
            log.warning("version_out_of_date", asset=made.body.asset, actuation=made.id.hex())


def _goes_on(filtered: _Filtered) -> bool:
    """Whether an agent may still make a version from an extract."""
    core, requests = filtered.core, filtered.core.coalitions.agent_requests
    extract = core.holdings.get(filtered.id, Actuation) if source_of(filtered.asset) else None
    request = requests.get(run_behind(core, extract.body).run) if extract and requests else None
    return request is not None and request.outcome == "begun" and core.clock.now() < request.at + DAY_S


def _versions_behind(filtered: _Filtered) -> Iterator[_Held]:
    """The version itself, or the version that an agent or a site has made from an extract."""
    core, made = filtered.core, filtered.core.holdings.get(filtered.id, Actuation)
    if made is not None and not _is_extract(made.body):
        yield core, made
    elif made is not None and (run := run_behind(core, made.body).run):
        # The node forgets requests before it forgets records. Then the run of the intent is all that is left.
        request = requests.get(run) if (requests := core.coalitions.agent_requests) is not None else None
        for each in core.coalitions:
            intents = (
                each.store.asking(each.coalition, run=run, member=made.member) if request is None else ()
            )
            found = only(Actuation, (record for intent in intents for record in work_on(each, intent)))
            found += each.holdings.get_all([bytes.fromhex(request.version)] if request else (), Actuation)
            yield from ((each, one) for one in found if one.header.outcome == "promoted")

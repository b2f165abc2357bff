"""Lists for the web page the data that left lately: exports, copies, answers, partners' uses, agents' queries, effects.

It knows only what records tell. Functions of the core.
The page asks again after each change, so each record is read only once after the start of the node. It is read without
another check, because it was verified when it was stored.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterator
from functools import partial
from typing import Final, Literal, NamedTuple

from comity.attestation.policy.releases import class_within
from comity.attestation.state_machines.releases import MEMBER, RELEASED_TO, only_allows_fetch
from comity.node.client.export_schemas import OUTGOING
from comity.node.core.core import CoalitionCore
from comity.node.store.rows import RecordRow, filed_of
from comity.node.views.uses import in_portions, may_have_run
from comity.protocol.bodies.execution import Intent, MaterializationRecord, Observation, Start
from comity.protocol.decision_inputs.extracts import source_of
from comity.protocol.limits import ASK_AGE_S_MAX
from comity.protocol.pooling.records import EXTRACT_TYPE, is_answer, is_for_questions
from comity.protocol.serialization.name_escaping import AssetName

PORTION: Final = 200
"""The number of records to read before other work gets its turn: about a hundredth of a second."""


class EgressPath(NamedTuple):
    """One way on which an asset has left. `to` is a member or an agent; empty for an export or an effect."""

    asset: str
    how: Literal["export", "copy", "answer", "use", "agent", "effect"]
    to: str


class EgressTracker:
    """The exits of one coalition."""

    def __init__(self) -> None:
        self._read = {"intent": 0, "observation": 0, "actuation": 0}
        """By kind: the place of the last record that was read."""
        self._signs = defaultdict[EgressPath, list[tuple[int, int, str]]](list)
        """The records that may show an exit, each with its time, its place, and the output that has to begin."""

    def since(self, core: CoalitionCore, since: int) -> Generator[None, None, dict[EgressPath, int]]:
        """The last time of each exit from a time on. Yields between two portions of the records."""
        # A step can begin days after its request.
        asked_since = since - ASK_AGE_S_MAX
        for kind, after in self._read.items():
            places, assets = core.store.places(kind, asked_since, after), dict[bytes, str]()
            for first in range(0, len(places), PORTION):
                for row in core.store.at_places(places[first : first + PORTION]):
                    yield from self._note(core, row, assets)
                    self._read[kind] = row.place
                yield
        last, tried = dict[EgressPath, int](), 0
        for way, signs in self._signs.items():
            signs[:] = sorted(sign for sign in signs if sign[0] >= asked_since)
            for _, place, output in reversed(signs):
                if (tried := tried + 1) % PORTION == 0:
                    yield
                at = max((_exit_time(core, row, output) for row in core.store.at_places([place])), default=0)
                if at >= since:
                    last[way] = at
                    break
        return last

    def _note(self, core: CoalitionCore, row: RecordRow, assets: dict[bytes, str]) -> Iterator[None]:
        """Note the exits that a record may show. `assets` caches the asset of each own version."""
        is_own, exits = row.member == core.identity.member, set[tuple[EgressPath, str]]()
        if row.kind == "observation":
            body, header = row.read(Observation), row.read_header()
            if is_own and body and header and (body.claim, header.outcome) == (RELEASED_TO, "observed"):
                if only_allows_fetch(body):
                    return
                to = str(body.parameters.get(MEMBER, ""))
                exits = {(_exit_of_copy(_own_asset(core, version), to), "") for version in header.subject}
        elif row.kind == "actuation":
            exits = {(EgressPath(_export_in(row), "export", ""), "")} if is_own else exits
        elif (asked := row.read(Intent)) is not None and is_own:
            exits = set(_own_exits(asked))
        elif asked is not None:
            for version in asked.inputs():
                if version not in assets:
                    assets[version] = _own_asset(core, version)
                    if len(assets) % PORTION == 0:
                        yield
                if not is_answer(assets[version]):
                    exits.add((EgressPath(assets[version], "use", row.member), ""))
        for way, output in exits:
            if way.asset:
                self._signs[way].append((row.at, row.place, output))


def _export_in(row: RecordRow) -> str:
    """The asset of a record if that is a version of an export, and no preview; else empty."""
    header = row.read_header()
    if header is None or header.governance is None or header.outcome != "promoted":
        return ""
    if header.realm.startswith("preview/"):
        return ""
    if not any(class_within(name, OUTGOING) for name in header.governance.data_classes):
        return ""
    version = row.read(MaterializationRecord)
    return "" if version is None or is_for_questions(version.asset) else version.asset


def _exit_of_copy(asset: str, to: str) -> EgressPath:
    """All answers about a table are one exit, under the table's name."""
    return (
        EgressPath(AssetName.of_id(asset).parts[1], "answer", to)
        if is_answer(asset)
        else EgressPath(asset, "copy", to)
    )


def _own_exits(asked: Intent) -> Iterator[tuple[EgressPath, str]]:
    """A crossing into another coalition is no exit: partners get only records, until a copy is made."""
    for group in asked.classes:
        if group.media_type == EXTRACT_TYPE:
            continue
        if source := source_of(group.asset):
            yield EgressPath(source, "agent", asked.requester), group.asset
        if group.external_effect:
            yield EgressPath(group.asset, "effect", ""), group.asset


def _own_asset(core: CoalitionCore, version: bytes) -> str:
    """The asset of a version; empty unless this organization has made it."""
    own = (record for record in core.store.get([version]) if record.header.member == core.identity.member)
    return next(
        (body.asset for record in own if (body := filed_of(record, 0).read(MaterializationRecord))), ""
    )


def _exit_time(core: CoalitionCore, row: RecordRow, output: str) -> int:
    """The time of a copy or an export, of the start of an own output, or of a partner's request that may have run."""
    if not output:
        return row.at if row.kind != "intent" or may_have_run(core, row) else 0
    permits = (filed.id for filed in core.store.filed(row.id) if filed.kind == "permit")
    rows = (e for permit in permits for some in in_portions(partial(core.store.filed, permit)) for e in some)
    starts = ((e.at, e.read(Start)) for e in rows if (e.kind, e.member) == ("start", row.member))
    return next((at for at, began in starts if began is not None and began.asset == output), 0)

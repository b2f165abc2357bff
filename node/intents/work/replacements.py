"""Finds in records which columns of a step's inputs were replaced before, and whether an agent has chosen their values.

A column is followed by its name. `node/client/earlier_values.py` has what follows from the result.

Spec: docs/spec/execution.md section 12.2.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final
from weakref import WeakKeyDictionary

from comity.attestation.judgement.claims import permitted_classes, read_version
from comity.node.client.earlier_values import OLDER_ROWS, Replaced, after, list_term, lists_met, without_lists
from comity.node.core.core import Core
from comity.node.core.crossed import crossed_by, crossed_into, together
from comity.node.facts.assets import asset_id, named_here
from comity.node.facts.class_obligations import keyed_obligations
from comity.protocol.execution import Actuation, Intent, Permit, Start
from comity.protocol.extracts import ORCHESTRATOR, source_of
from comity.protocol.identifiers import PRODUCTION
from comity.protocol.outcome import Obligation
from comity.protocol.spelling import column_as_written
from comity.protocol.value_obligations import (
    CLASS_KEYS,
    FIXED,
    LISTS,
    OWN,
    PSEUDONYM,
    REPLACEMENTS,
    columns_of,
)
from comity.protocol.verified import VerifiedRecord, only
from comity.protocol.ways import APART

DEPTH_MAX: Final = 200
"""Versions along one path of the lineage that are read. Only a table that is made from itself has more."""
TRACES_KEPT_MAX: Final = 100_000
"""Versions whose result stays in memory. Records never change, so each is read once."""

Held = tuple[Core, VerifiedRecord[Actuation]]


@dataclass(frozen=True, slots=True)
class Trace:
    """The replacements behind a version. A list is named with the generation that was applied.

    Attributes:
        by_agent: an asset that an agent has made, and that the version is or is made from.
        probed: an asset in which such values got pseudonyms, or were looked up in a list.
        lists: of a version that an agent has made, the lists that its extracts had met.
        is_whole: whether all records behind it are held.
    """

    replaced: frozenset[Replaced] = frozenset()
    by_agent: str = ""
    probed: str = ""
    lists: frozenset[str] = frozenset()
    is_whole: bool = True


@dataclass(frozen=True, slots=True)
class Input:
    """A version, or an output of the same step, that something is made from. `columns` are in lower case."""

    name: str
    columns: frozenset[str]
    trace: Trace
    is_list: bool = False


_KEPT: Final = WeakKeyDictionary[object, dict[bytes, Trace]]()


def columns_in(spelled: Iterable[str]) -> frozenset[str]:
    return frozenset(column_as_written(name).casefold() for name in spelled)


def restrictions_of(made: VerifiedRecord[Actuation]) -> tuple[Obligation, ...]:
    return made.header.governance.restrictions if made.header.governance is not None else ()


def lists_applied(core: Core, terms: Iterable[Obligation], read: Sequence[Held]) -> set[tuple[str, str]]:
    """The lists of some obligations with the generation that was read, each with its column."""
    generations = {made.body.asset: made.body.generation for _, made in read}
    named = ((term, str(term.parameters.get("list"))) for term in terms if term.code in LISTS)
    return {
        (f"{list_term(term.code, name)} {generations[asset]}", column.casefold())
        for term, name in named
        if (asset := asset_id(core, name)) in generations
        for column in columns_of(term.parameters)
    }


def obligations_of(core: Core, made: VerifiedRecord[Actuation]) -> tuple[Obligation, ...]:
    """The obligations of a version's own permit. Its restrictions also have conditions of its inputs."""
    permitted = read_version(made.body, core.holdings.get)
    if permitted is None:
        return tuple(each for each in restrictions_of(made) if each.code in REPLACEMENTS)
    # An obligation for a class stays in the coalition that has asked for it.
    twins = (read_version(twin.body, other.holdings.get) for other, twin in core.coalitions.twins(core, made))
    others = (
        term for twin in twins if twin for term in keyed_obligations(twin) if CLASS_KEYS in term.parameters
    )
    names = list(map(column_as_written, made.body.content.columns))
    return tuple(by_name([*keyed_obligations(permitted), *others], names))


def by_name(terms: Iterable[Obligation], names: Collection[str]) -> Iterator[Obligation]:
    """Yield some obligations, and an obligation for a class again for each of some columns that has the class."""
    for term in terms:
        yield term
        manner = {name: value for name, value in term.parameters.items() if name not in ("class", CLASS_KEYS)}
        for column in columns_of(term.parameters, names) if CLASS_KEYS in term.parameters else ():
            yield Obligation(term.code, {**manner, "column": column})


def read_for(core: Core, made: VerifiedRecord[Actuation]) -> tuple[list[Held], bool]:
    """The versions that a version is made from, in any coalition, and whether all of them are held."""
    own = [(core, version) for version in core.holdings.get_all(made.body.inputs, Actuation)]
    crossed = (core.coalitions.versions_in(slot)[:1] for _, slot in crossed_into(core, made))
    return [*own, *(each for some in crossed for each in some)], len(own) == len(made.body.inputs)


@dataclass(slots=True)
class Wanted:
    """One asset that a step makes, from all of its intents."""

    read: dict[tuple[str, str], Held] = field(default_factory=dict[tuple[str, str], Held])
    parents: set[str] = field(default_factory=set[str])
    columns: frozenset[str] = frozenset()


def outputs_of(core: Core, intent: bytes) -> dict[str, Wanted]:
    """The assets that a step makes, each with the versions that it is made from."""
    found: dict[str, Wanted] = {}
    for holder, each in together(core, intent):
        asked, crossed = holder.holdings.get(each, Intent), crossed_by(holder, each)
        for group in asked.body.classes if asked is not None else ():
            wanted = found.setdefault(group.asset, Wanted(columns=columns_in(group.columns)))
            held = [(holder, made) for made in holder.holdings.get_all(sorted(group.all_inputs()), Actuation)]
            for slot in (slot for crossing in group.crossings for slot in crossed.get(crossing.origin, ())):
                held += core.coalitions.versions_in(slot)[:1]
            wanted.read |= {(made.body.asset, made.body.partition): (at, made) for at, made in held}
            wanted.parents.update(asked.body.classes[i].asset for i in group.parents if asked is not None)
    return found


def by_input(inputs: Iterable[Input]) -> set[Replaced]:
    return {replace(one, via=each.name) for each in inputs for one in each.trace.replaced}


def real_columns(inputs: Iterable[Input]) -> set[str]:
    """The columns that some input has with its real values. A column of that name may have those, or replaced ones."""
    tables = (each for each in inputs if not each.is_list)
    return {name for each in tables for name in each.columns - {one.column for one in each.trace.replaced}}


def made_from(inputs: Sequence[Input], columns: Collection[str] | None, new: Iterable[Replaced]) -> Trace:
    """The trace of a table with some columns, which is made from inputs under further replacements."""
    real, found = real_columns(inputs), set[Replaced]()
    for each in by_input(inputs):
        if each.column not in real and (columns is None or each.column in columns):
            found.add(each)
        elif each.code == PSEUDONYM:
            found.add(replace(each, column=""))
    for each in new:
        found = after(found, each) if columns is None or each.column in columns else found
    traces = [each.trace for each in inputs]
    return Trace(
        frozenset(replace(each, via="") for each in found),
        max((each.by_agent for each in traces), default=""),
        max((each.probed for each in traces), default=""),
        is_whole=all(each.is_whole for each in traces),
    )


def replacements(
    terms: Sequence[Obligation],
    example: Replaced,
    keys: Callable[[str], tuple[str, ...]],
    lists: Collection[tuple[str, str]],
) -> list[Replaced]:
    """The strictest replacement of each column under some obligations. `keys` gives the ids for a kind of key."""
    found: dict[str, Replaced] = {}
    for term in (term for code in reversed(REPLACEMENTS) for term in terms if term.code == code):
        kind = str(term.parameters.get("key", OWN)) if term.code == PSEUDONYM else ""
        for column in (name.casefold() for name in columns_of(term.parameters)):
            applied = tuple(sorted(name for name, tested in lists if tested == column))
            ids = keys(kind) if kind else ()
            if ids or not kind:
                found[column] = replace(
                    example, code=term.code, column=column, kind=kind, keys=ids, lists=applied
                )
    return list(found.values())


class Tracer:
    """Reads the lineage of versions for one request."""

    def __init__(self, core: Core) -> None:
        self._kept = _KEPT.setdefault(core.coalitions, {})
        self._partial: dict[bytes, Trace] = {}
        if len(self._kept) > TRACES_KEPT_MAX:
            self._kept.clear()

    def inputs(self, read: Iterable[Held], terms: Iterable[Obligation], depth: int = 0) -> list[Input]:
        """Some versions as inputs. The lists of the obligations give no values to a table, and are left out."""
        lists = [str(term.parameters.get("list")) for term in terms if term.code in LISTS]
        found = (
            Input(
                named_here(core, made.body.asset),
                columns_in(made.body.content.columns),
                self.trace(core, made, depth),
                made.body.subjects is not None,
            )
            for core, made in read
            if all(asset_id(core, name) != made.body.asset for name in lists)
        )
        return list(dict.fromkeys(found))

    def trace(self, core: Core, made: VerifiedRecord[Actuation], depth: int = 0) -> Trace:
        found = self._kept.get(made.id) or self._partial.get(made.id)
        if found is None:
            found = self._traced(core, made, depth)
            (self._kept if found.is_whole else self._partial)[made.id] = found
        return found

    def _traced(self, core: Core, made: VerifiedRecord[Actuation], depth: int) -> Trace:
        read, is_whole = read_for(core, made) if depth < DEPTH_MAX else ([], True)
        terms, name = obligations_of(core, made), named_here(core, made.body.asset)
        asked, state = core.holdings.get(made.body.intent, Intent), made.header.governance
        realm = PRODUCTION if made.header.realm in APART else made.header.realm
        example = Replaced(FIXED, name, "", made.member, state.purpose if state is not None else "", realm)
        lists = (
            lists_applied(core, terms, read)
            if made.member == core.identity.member
            else set[tuple[str, str]]()
        )
        keys = tuple(each for each in made.body.pseudonym_keys if ":" not in each)
        inputs, content = self.inputs(read, terms, depth + 1), made.body.content
        if content.bound_by == "nothing" or content.media_type.endswith(OLDER_ROWS):
            inputs = [
                replace(
                    each, trace=replace(each.trace, replaced=frozenset(without_lists(each.trace.replaced)))
                )
                for each in inputs
            ]
        found = made_from(
            inputs,
            columns_in(made.body.content.columns),
            replacements(terms, example, lambda _: keys, lists),
        )
        found = replace(found, is_whole=found.is_whole and is_whole and asked is not None)
        if asked is not None and asked.body.run.orchestrator == ORCHESTRATOR:
            met = _lists_of_extracts(core, made, {each.body.asset for _, each in read})
            replaced = _with_extracts(found.replaced, made, replace(example, lists=tuple(sorted(met or ()))))
            # The request is kept with its version only after the version is recorded.
            is_whole = found.is_whole and (met is not None or made.member != core.identity.member)
            found = Trace(replaced, name, found.probed, frozenset(met or ()), is_whole)
        has_lists = any(term.code in LISTS for term in terms)
        is_looked_up = has_lists and not (lists and {term for term, _ in lists} <= found.lists)
        is_probed = (found.by_agent and (keys or is_looked_up)) or self.chosen_list(
            read, terms, found, depth + 1
        )
        return replace(found, probed=name) if is_probed else found

    def chosen_list(
        self, read: Iterable[Held], terms: Sequence[Obligation], table: Trace, depth: int = 0
    ) -> str:
        """A list whose entries an agent has chosen, if it meets pseudonyms: the agent could see which of them go."""
        names = [str(term.parameters.get("list")) for term in terms if term.code in LISTS]
        is_hidden = PSEUDONYM in {each.code for each in terms} | {each.code for each in table.replaced}
        lists = ((c, made) for c, made in read if any(asset_id(c, name) == made.body.asset for name in names))
        chosen = (named_here(c, made.body.asset) for c, made in lists if self.trace(c, made, depth).by_agent)
        return next(chosen, "") if is_hidden and names else ""


def _with_extracts(
    found: frozenset[Replaced], made: VerifiedRecord[Actuation], example: Replaced
) -> frozenset[Replaced]:
    """The replacements of an agent's version, with the pseudonyms that were computed for its extracts."""
    for kind, _, key in (each.partition(":") for each in made.body.pseudonym_keys if ":" in each):
        new = replace(example, code=PSEUDONYM, kind=kind, keys=(key,))
        others = {each for each in found if each.code == PSEUDONYM and each.kind == kind and each.column}
        again = {one for each in others for one in after({each}, replace(new, column=each.column))}
        found = found - others | (again or {new})
    return found


def _lists_of_extracts(
    core: Core, made: VerifiedRecord[Actuation], tables: Collection[str]
) -> set[str] | None:
    """The lists that the extracts had met from which an agent has made a version; None if that is not known here."""
    started, requests = core.holdings.get(made.body.start, Start), core.coalitions.agent_requests
    is_own = started is not None and made.member == core.identity.member
    request = requests.get(started.body.run.run) if started and requests and is_own else None
    if request is None or not request.version or not request.intents:
        return None
    intent = bytes.fromhex(request.intents[0])
    core = core.coalitions.holder(intent, core)
    extracts = outputs_of(core, intent)
    claimed = dict(_claimed_always(core, intent, extracts))
    return lists_met(
        [
            (wanted.columns, lists_applied(core, claimed.get(asset, ()), list(wanted.read.values())))
            for asset, wanted in extracts.items()
            if source_of(asset) in tables
        ]
    )


def _claimed_always(
    core: Core, intent: bytes, outputs: Mapping[str, Wanted]
) -> Iterator[tuple[str, list[Obligation]]]:
    """The obligations that each permit of an intent had for an asset. The members may have been asked several times."""
    for holder, each in together(core, intent):
        asked = holder.holdings.get(each, Intent)
        permits = only(Permit, holder.holdings.about(each))
        if asked is None or not permits:
            continue
        classes = [permitted_classes(asked.body, permit.body.claims) for permit in permits]
        claimed = [{one.group.asset: one.claim.obligations for one in of_permit} for of_permit in classes]
        for asset in outputs:
            first, *others = (of_permit.get(asset, ()) for of_permit in claimed)
            if always := [term for term in first if all(term in other for other in others)]:
                yield asset, always

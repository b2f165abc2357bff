"""The rows of a report, as a function of records. A node writes them from its store, and a stranger from the bundles.

A *matter* is an intent, an agreement to copies or the record of a copy, with the records about it. These records are
the targets of a bundle. Every other record that a row needs is among their dependencies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from comity.attestation.judgement.approvals import DECLINED
from comity.attestation.machines.releasing import MEMBER
from comity.node.audit.past import Past
from comity.node.store.history import Stored
from comity.protocol.column_classes import column_key, keys_withheld
from comity.protocol.execution import Actuation, Ask, Claim, ClassJudgement, ItemClass, Vote
from comity.protocol.extracts import source_of
from comity.protocol.governance_state import GovernanceState
from comity.protocol.identifiers import PRODUCTION
from comity.protocol.outcome import Cause, Extent, Mode, Need, indices_of, ranges_count
from comity.protocol.spelling import assets_as_written
from comity.protocol.toml_values import date_of

OUTCOMES: Final = {
    "execute": "permitted",
    "restrict": "permitted in part",
    "defer": "deferred",
    "declined": "declined by a person",
    "expired": "expired without a decision",
    "withdrawn": "withdrawn",
    "refuse": "refused",
    "voted": "voted on, and the decision is not held here",
    "copy_approved": "copies approved",
    "copied": "copied for a partner",
}
"""The outcomes of rows, each in plain words."""
Texts = tuple[str, ...]


class Row(msgspec.Struct, kw_only=True, gc=False, forbid_unknown_fields=True):
    """One asset of one request, or a copy. docs/audit.md explains each field."""

    at: str
    outcome: str
    asset: str
    member: str
    requester: str = ""
    requester_kind: str = ""
    on_behalf_of: Texts = ()
    purpose: str = ""
    classes: Texts = ()
    inputs: Texts = ()
    input_classes: Texts = ()
    owners: Texts = ()
    approved_by: Texts = ()
    declined_by: Texts = ()
    votes: Texts = ()
    causes: Texts = ()
    columns_withheld: Texts = ()
    partitions: int = 0
    partitions_withheld: int = 0
    obligations: Texts = ()
    rows_withheld: int = 0
    versions: Texts = ()
    rows_made: int = 0
    taken_back: Texts = ()
    recipient: str = ""
    asked_at: str = ""
    realm: str = ""
    run: str = ""
    code: str = ""
    epoch: int | None = None
    record: str
    decision: str = ""
    bundle: str = ""
    own_word: str = ""
    text: str = ""


@dataclass(slots=True)
class Matter:
    """A record, and the records about it that its rows are made from."""

    root: Stored
    about: list[Stored]

    def rows(self, past: Past) -> list[Row]:
        if self.root.header.kind == "intent":
            return list(_Request(self, past).rows())
        return [_copy_row(self, past)]


def _sorted(texts: Iterable[str]) -> Texts:
    return tuple(sorted(set(texts)))


def _inputs_of(group: ItemClass) -> set[bytes]:
    return {*group.inputs, *(each for item in group.items for each in item.inputs)}


def _revoked(record: Stored, about: Iterable[Stored]) -> list[Stored]:
    """The revocations of a record by its own organization."""
    return [
        each
        for each in about
        if each.header.kind == "revocation"
        and record.id in each.header.subject
        and each.header.member == record.header.member
    ]


def _classes(
    past: Past, epoch: bytes, asset: str, state: GovernanceState | None, columns: Sequence[str]
) -> set[str]:
    """The classes of some data and of their columns: by the policies of an epoch, and by their signed state."""
    found = past.classes(epoch, asset, columns)
    if state is not None:
        found |= {*state.data_classes, *(each.column_class for each in state.column_classes)}
    return found


class _Request:
    """An intent, with its decisions, votes, approvals and results."""

    def __init__(self, matter: Matter, past: Past) -> None:
        self.past, self.intent, self.about = past, matter.root, matter.about
        by_kind: dict[str, list[Stored]] = {}
        for each in sorted(self.about, key=lambda each: (each.header.at, each.id)):
            by_kind.setdefault(each.header.kind, []).append(each)
        self.decisions = [*by_kind.get("refusal", ()), *by_kind.get("permit", ())]
        self.votes, self.words = by_kind.get("vote", []), by_kind.get("observation", [])
        self.results: dict[str, list[Stored]] = {}
        for each in by_kind.get("actuation", ()):
            self.results.setdefault(each.body.asset, []).append(each)
        self.claims = {c.index: (each, c) for each in by_kind.get("permit", ()) for c in each.body.claims}
        self._cast: dict[bytes, list[Stored]] = {}

    def rows(self) -> Iterator[Row]:
        intent, header = self.intent.body, self.intent.header
        requester, kind, delegators = self.past.holder(intent.credential)
        asked_at, record = date_of(header.at), self.intent.id.hex()
        for index, group in enumerate(intent.classes):
            row = Row(
                at=asked_at,
                outcome="",
                asset=assets_as_written(group.asset),
                member=header.member,
                requester=requester,
                requester_kind=kind,
                on_behalf_of=delegators,
                purpose=intent.purpose,
                partitions=len(group.items),
                asked_at=asked_at,
                realm=header.realm,
                run=intent.run.run,
                code=intent.code.digest.hex(),
                record=record,
            )
            self._decide(row, index, group)
            self._add_results(row, group)
            yield row

    def _votes_of(self, decision: Stored | None) -> list[Stored]:
        """The votes of a decision; without one, the newest vote of each member."""
        key = decision.id if decision is not None else b""
        if key not in self._cast:
            held = map(self.past.find, decision.body.votes) if decision is not None else self.votes
            count = len(self.intent.body.classes)
            whole = (v for v in held if v and isinstance(v.body, Vote) and len(v.body.judgements) == count)
            self._cast[key] = [vote for _, vote in sorted({v.header.member: v for v in whole}.items())]
        return self._cast[key]

    def _decide(self, row: Row, index: int, group: ItemClass) -> None:
        decision, claim = self.claims.get(index) or (self.decisions[-1] if self.decisions else None, None)
        votes = self._votes_of(decision)
        judged: list[ClassJudgement] = [vote.body.judgements[index] for vote in votes]
        newest: Any = decision or max(votes, key=lambda vote: vote.body.t, default=None)
        epoch = newest.body.epoch if newest is not None else b""
        state = claim.state if claim is not None else judged[0].state if judged else None
        if newest is not None:
            row.at, row.epoch = date_of(newest.body.t), self.past.number(epoch)
        row.votes = tuple(f"{v.header.member}: {j.outcome.mode}" for v, j in zip(votes, judged, strict=True))
        row.classes = _sorted(_classes(self.past, epoch, group.asset, state, group.columns))
        row.owners = state.owners if state is not None else ()
        causes: list[Cause | Need] = [term for each in judged for term in each.outcome.causes]
        causes += (term for each in judged for term in each.outcome.needs)
        row.causes = _sorted(term.code for term in causes)
        self._add_inputs(row, group, epoch)
        reasons = self._add_people(row, decision) if self.words else []
        row.decision = decision.id.hex() if decision is not None else ""
        row.outcome = str(claim.mode) if claim is not None else self._other_outcome(row, decision, judged)
        if claim is not None and claim.mode is Mode.RESTRICT:
            reasons += self._add_restrictions(row, group, claim)
        if decision is None:
            row.own_word = "Only this node says that it holds no decision."
        elif len(votes) == 1:
            row.own_word = "One organization decided alone."
        row.text = " ".join(dict.fromkeys([*(self.past.sentence(epoch, term) for term in causes), *reasons]))

    def _other_outcome(self, row: Row, decision: Stored | None, judged: list[ClassJudgement]) -> str:
        modes = {each.outcome.mode for each in judged}
        if decision is not None:
            # A permit may leave out some assets of its intent.
            return "refuse" if decision.header.kind == "refusal" or Mode.REFUSE in modes else "defer"
        if _revoked(self.intent, self.about):
            return "withdrawn"
        if row.declined_by and "approval" in row.causes:
            return "declined"
        if row.member != self.past.member:
            return "voted"
        return "expired" if self.intent.body.expires <= self.past.now else "defer"

    def _add_inputs(self, row: Row, group: ItemClass, epoch: bytes) -> None:
        names, classes = set[str](), set[str]()
        for each in _inputs_of(group):
            made = self.past.find(each)
            if made is None or not isinstance(made.body, Actuation):
                names.add("a version that is not held")
                continue
            names.add(made.body.asset)
            columns = made.body.content.columns
            classes |= _classes(self.past, epoch, made.body.asset, made.header.governance, columns)
        every = self.intent.body.classes
        for parent in (every[i] for i in group.parents if i < len(every)):
            names.add(parent.asset)
            classes |= self.past.classes(epoch, parent.asset, parent.columns)
        for crossing in group.crossings:
            names.add(crossing.asset or "data from outside of this coalition")
            classes |= _classes(self.past, b"", "", crossing.state, ())
        row.inputs, row.input_classes = _sorted(map(assets_as_written, names)), _sorted(classes)

    def _add_people(self, row: Row, decision: Stored | None) -> list[str]:
        """Add who approved and who declined. Returns the reasons that they gave."""
        ask = self.past.find(decision.body.ask) if decision is not None else None
        relied = set(ask.body.relied) if ask is not None and isinstance(ask.body, Ask) else None
        approved, declined = set[str](), dict[str, str]()
        for word in self.words:
            who = self.past.approver(word)
            stands = not _revoked(word, self.about)
            if not who:
                continue
            if word.body.claim == DECLINED and stands:
                declined[who] = str(word.body.parameters.get("reason", ""))
            elif word.header.outcome == "approved" and (stands if relied is None else word.id in relied):
                approved.add(who)
                declined.pop(who, None)
        row.approved_by, row.declined_by = _sorted(approved), _sorted(declined)
        # People write anything as a reason, names too.
        return [f'Reason of {who}: "{why}".' for who, why in declined.items() if why and self.past.names]

    def _add_restrictions(self, row: Row, group: ItemClass, claim: Claim) -> list[str]:
        """Add what a permit leaves out. Returns the sentences of its obligations."""
        extent: Extent = claim.extent
        kept = indices_of(extent.columns)
        row.columns_withheld = tuple(name for i, name in enumerate(group.columns) if i not in kept)
        if not group.columns and (keys := keys_withheld(claim.state.column_classes, claim.obligations)):
            # The permit withholds a class. The records of the inputs have the names of its columns.
            read = (made.body for each in _inputs_of(group) if (made := self.past.find(each)) is not None)
            names = (name for body in read if isinstance(body, Actuation) for name in body.content.columns)
            row.columns_withheld = _sorted(name for name in names if column_key(name) in keys)
        row.partitions_withheld = len(group.items) - ranges_count(extent.items)
        row.obligations = tuple(
            " ".join((each.code, *(f"{name}={value}" for name, value in sorted(each.parameters.items()))))
            for each in claim.obligations
        )
        return [self.past.sentence(b"", each) for each in claim.obligations]

    def _add_results(self, row: Row, group: ItemClass) -> None:
        # Partitions of one asset that declare other columns are in other classes.
        of_asset = self.results.get(group.asset, ())
        results = [each for each in of_asset if group.index_of(each.body.partition) is not None]
        made = [each for each in results if each.header.outcome == "promoted"]
        row.versions = tuple(each.id.hex() for each in made)
        row.rows_made = sum(each.body.content.rows for each in made)
        if len(made) < len(results):
            later = (each.header for each in results if each.header.outcome != "promoted")
            row.taken_back = _sorted(f"{each.outcome} {each.subject[0].hex()}" for each in later)


def _copy_row(matter: Matter, past: Past) -> Row:
    """The row of an agreement to copies of an asset, or of a copy. Both come with a version of the asset."""
    said, header = matter.root, matter.root.header
    is_copy = header.outcome == "observed"
    made = next((each for each in matter.about if each.header.kind == "actuation"), None)
    row = Row(
        at=date_of(header.at),
        outcome="copied" if is_copy else "copy_approved",
        asset="an asset that is not held",
        member=header.member,
        recipient=str(said.body.parameters.get(MEMBER, "")),
        realm=header.realm,
        record=said.id.hex(),
    )
    if made is not None and (state := made.header.governance) is not None:
        epoch = getattr(getattr(past.find(made.body.permit), "body", None), "epoch", b"")
        row.asset, row.purpose, row.owners = assets_as_written(made.body.asset), state.purpose, state.owners
        row.classes = _sorted(_classes(past, epoch, made.body.asset, state, made.body.content.columns))
        row.versions = (made.id.hex(),)
    if is_copy:
        row.own_word = f"Only {header.member} says that the copy was made."
    else:
        row.approved_by = (past.approver(said) or header.member,)
        row.taken_back = _sorted(
            f"revoked {date_of(each.header.at)}" for each in _revoked(said, matter.about)
        )
        row.text = f"The approval holds until {date_of(said.body.not_after)}."
    return row


def in_words(row: Row) -> str:
    """A row in plain words. Its `text` has the reasons so far."""
    if row.recipient:
        to = "every member" if row.recipient == "*" else row.recipient
        who = ", ".join(row.approved_by)
        first = f"{who} approved copies of" if who else f"{row.member} made a copy of"
        said = [f"{first} {row.asset} for {to}.", row.text]
    else:
        behalf = f", on behalf of {', '.join(row.on_behalf_of)}," if row.on_behalf_of else ""
        wanted = f"make {row.asset}" + (f" from {_some(row.inputs)}" if row.inputs else "")
        wanted = f"query {_some(row.inputs)}" if row.inputs and source_of(row.asset) else wanted
        realm = f" in {row.realm}" if row.realm != PRODUCTION else ""
        said = [
            f"{row.requester}{behalf} asked to {wanted}{realm}, for the purpose {row.purpose}.",
            f"The request was {OUTCOMES[row.outcome]}.",
            f"Approved by {', '.join(row.approved_by)}." if row.approved_by else "",
            f"Declined by {', '.join(row.declined_by)}." if row.declined_by else "",
            f"Withheld columns: {_some(row.columns_withheld)}." if row.columns_withheld else "",
            f"Withheld partitions: {row.partitions_withheld}." if row.partitions_withheld else "",
            row.text,
            f"Versions made: {len(row.versions)}." if row.versions else "",
        ]
    return " ".join(
        filter(None, (*said, f"Taken back later: {len(row.taken_back)}." if row.taken_back else ""))
    )


def _some(names: Texts, most: int = 12) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")

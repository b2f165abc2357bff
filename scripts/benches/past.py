"""A past that is written directly into the store of a stopped node: genuine records, without asking anybody.

They are copies of one real decision. Each has its own run and version, and is signed by the keys of the members.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import msgspec

from comity.attestation.authority.signing import SigningKey, sign_record
from comity.node.node_dir.config import read_config
from comity.node.node_dir.keystore import load_seed
from comity.node.node_dir.node_directory import NODE_KEY, NodeDirectory
from comity.node.store.queries import Store
from comity.node.store.rows import Head, IntentRow, compute_slot_subject
from comity.protocol.bodies.execution import RunReference
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.encoding import encode
from comity.protocol.serialization.envelope import SignedRecord, build_body_reference
from comity.protocol.serialization.identifiers import sha256
from older_stores import sql

ASSETS: Final = 100
"""Assets that the past decisions made in turn."""
SPAN_S: Final = 1_000_000
"""Seconds between the first past decision and the real one, unless the caller names another time."""
BATCH: Final = 5_000
"""Decisions that are committed together."""
SIGNING: Final = 2
"""Processes that sign, each for its own part of the assets."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The records of one decision, and of the version that was made."""

    intent: SignedRecord
    ask: SignedRecord
    votes: tuple[SignedRecord, ...]
    permit: SignedRecord
    start: SignedRecord
    actuation: SignedRecord


def store_of(home: NodeDirectory) -> Path:
    return read_config(home.config).get_store_path(home.path)


def add_past(
    homes: Sequence[NodeDirectory], first: int, last: int, span_s: int = SPAN_S, every_s: int = 1
) -> None:
    """Add decisions to the store of the first home, whose node has made a decision and is stopped.

    Args:
        first, last: the numbers of the decisions, from `first` to before `last`.
        span_s, every_s: the seconds from decision 0 to the real one, and from one past decision to the next.
    """
    store = Store(store_of(homes[0]))
    try:
        copying = _Copying(store, homes, span_s, every_s)
    finally:
        store.close()
    # The past would be late under the checkpoints that the node has signed.
    sql(store_of(homes[0]), "DELETE FROM checkpoints")
    # The processes begin while the store is closed, because they inherit whatever is open.
    start = multiprocessing.get_context("fork")
    pipes = [start.SimpleQueue() for _ in range(SIGNING)]
    for part, pipe in enumerate(pipes):
        numbers = range(first + part, last, SIGNING)
        start.Process(target=copying.write, args=(numbers, pipe), daemon=True).start()
    store = Store(store_of(homes[0]))
    try:
        for begin in range(first, last, BATCH):
            with store.open_batch():
                heads = [
                    _keep(store, pipes[(number - first) % SIGNING].get())
                    for number in range(begin, min(begin + BATCH, last))
                ]
                for head in heads[-ASSETS:]:
                    store.advance_head(head)
    finally:
        store.close()


class _Copying:
    """Signs copies of the newest decision in a store."""

    def __init__(self, store: Store, homes: Sequence[NodeDirectory], span_s: int, every_s: int) -> None:
        self._span_s, self._every_s = span_s, every_s
        self._model = _decision(store)
        self._signers = {
            read_config(home.config).member: SigningKey.from_seed(load_seed(home.get_key_path(NODE_KEY)))
            for home in homes
        }
        self._newest: dict[str, bytes] = {}
        self._earlier_s = 0

    def write(self, numbers: Iterable[int], pipe: Any) -> None:
        """Put a copy of the decision for each number into a pipe."""
        for number in numbers:
            pipe.put(self._copy(number))

    def _copy(self, number: int) -> Decision:
        model = self._model
        self._earlier_s = self._span_s - number * self._every_s
        body: Any = decode_body(model.intent)
        (group,) = body.classes
        asset, generation = f"{model.intent.header.member}/past/{number % ASSETS}", number // ASSETS + 1
        previous = self._newest.get(asset)
        item = msgspec.structs.replace(group.items[0], generation=generation, previous=previous)
        run = RunReference("bench", f"past-{number}", "step", "job")
        groups = (msgspec.structs.replace(group, asset=asset, items=(item,)),)
        intent = self._again(model.intent, (), classes=groups, run=run)
        about = (intent.id,)
        ask = self._again(model.ask, about, intent=intent.id)
        votes = tuple(self._again(vote, about, intent=intent.id, ask=ask.id) for vote in model.votes)
        ids = tuple(sorted(vote.id for vote in votes))
        permit = self._again(model.permit, about, intent=intent.id, ask=ask.id, votes=ids)
        shared_fields = {"intent": intent.id, "permit": permit.id, "asset": asset}
        start = self._again(model.start, (permit.id,), run=run, **shared_fields)
        version = {"start": start.id, "generation": generation, "previous": previous}
        actuation = self._again(model.actuation, (permit.id,), **shared_fields, **version)
        self._newest[asset] = actuation.id
        return Decision(intent, ask, votes, permit, start, actuation)

    def _again(self, record: SignedRecord, subject: tuple[bytes, ...], **changes: Any) -> SignedRecord:
        body = encode(msgspec.structs.replace(decode_body(record), **changes))
        header = msgspec.structs.replace(
            record.header,
            at=record.header.at - self._earlier_s,
            subject=subject,
            body=build_body_reference(body),
        )
        return sign_record(header, body, self._signers[header.member])


def _keep(store: Store, decision: Decision) -> Head:
    """Store a decision of this node and its version. Returns the version's head."""
    intent, ask, actuation = decision.intent, decision.ask, decision.actuation
    body: Any = decode_body(actuation)
    asked: Any = decode_body(intent)
    row = IntentRow(intent.id, asked.run.run, "step", sha256(intent.id), "permitted", b"", intent.header.at)
    store.save_intent(row)
    store.put_vote_request_once(intent.id, ask.header.at, ask)
    for vote in decision.votes:
        if vote.header.member == intent.header.member:
            store.put_vote_once(intent.id, ask.header.at, vote)
    store.put((intent, decision.permit, decision.start, actuation), own=True)
    store.put(decision.votes)
    coalition = actuation.header.coalition or b""
    slot = compute_slot_subject(coalition, actuation.header.member, body.asset, "", body.generation)
    store.index_under_subject(slot, actuation.id)
    return Head(coalition, body.asset, "", body.generation, actuation.id)


def _decision(store: Store) -> Decision:
    """The newest decision in a store."""
    (actuation,) = store.find_by_kind("actuation", limit=1)
    body: Any = decode_body(actuation)
    intent, permit, start = store.get([body.intent, body.permit, body.start])
    permitted: Any = decode_body(permit)
    (ask,) = store.get([permitted.ask])
    return Decision(intent, ask, tuple(store.get(permitted.votes)), permit, start, actuation)

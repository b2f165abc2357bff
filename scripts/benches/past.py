"""Generates a history of decisions by writing signed records directly into a stopped node's store.

No node is asked to vote. The records are copies of one real decision. Each copy has its own run and version, and is
signed with the members' keys.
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
from older_stores import execute_sql

ASSETS: Final = 100
"""The number of assets that the generated decisions cycle through."""
SPAN_S: Final = 1_000_000
"""The default number of seconds between the first generated decision and the real decision."""
BATCH_SIZE: Final = 5_000
"""The number of decisions that are committed in one transaction."""
SIGNING_PROCESSES: Final = 2
"""The number of processes that sign records. Each process handles its own subset of the assets."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The signed records of one decision and of the materialization that it permitted."""

    intent: SignedRecord
    ask: SignedRecord
    votes: tuple[SignedRecord, ...]
    permit: SignedRecord
    start: SignedRecord
    actuation: SignedRecord


def get_store_path(home: NodeDirectory) -> Path:
    return read_config(home.config).get_store_path(home.path)


def add_past_decisions(
    homes: Sequence[NodeDirectory],
    first: int,
    last: int,
    span_s: int = SPAN_S,
    every_s: int = 1,
    assets: tuple[str, int] = ("past", ASSETS),
) -> None:
    """Add generated decisions to the store of `homes[0]`, whose node must be stopped and have one real decision.

    Args:
        first: The number of the first decision to add.
        last: The number at which to stop, exclusive.
        span_s: The seconds between decision 0 and the real decision.
        every_s: The seconds between consecutive generated decisions.
        assets: The folder of the generated assets, and their number, which `SIGNING_PROCESSES` must divide.
    """
    store = Store(get_store_path(homes[0]))
    try:
        copier = _DecisionCopier(store, homes, span_s, every_s, assets)
    finally:
        store.close()
    # The checkpoints that the node has already signed would show that the backdated records were added late.
    execute_sql(get_store_path(homes[0]), "DELETE FROM checkpoints")
    # Fork while the store is closed, because child processes inherit open connections.
    fork_context = multiprocessing.get_context("fork")
    pipes = [fork_context.SimpleQueue() for _ in range(SIGNING_PROCESSES)]
    for part, pipe in enumerate(pipes):
        numbers = range(first + part, last, SIGNING_PROCESSES)
        fork_context.Process(target=copier.write_copies, args=(numbers, pipe), daemon=True).start()
    store = Store(get_store_path(homes[0]))
    try:
        for begin in range(first, last, BATCH_SIZE):
            with store.open_batch():
                heads = [
                    _store_decision(store, pipes[(number - first) % SIGNING_PROCESSES].get())
                    for number in range(begin, min(begin + BATCH_SIZE, last))
                ]
                for head in heads[-assets[1] :]:
                    store.advance_head(head)
    finally:
        store.close()


class _DecisionCopier:
    """A generator of signed copies of the latest decision in a node's store."""

    def __init__(
        self, store: Store, homes: Sequence[NodeDirectory], span_s: int, every_s: int, assets: tuple[str, int]
    ) -> None:
        self._folder, self._assets = assets
        self._span_s = span_s
        self._every_s = every_s
        self._model = _load_latest_decision(store)
        self._signers = {
            read_config(home.config).member: SigningKey.from_seed(load_seed(home.get_key_path(NODE_KEY)))
            for home in homes
        }
        self._newest: dict[str, bytes] = {}
        self._earlier_s = 0

    def write_copies(self, numbers: Iterable[int], pipe: Any) -> None:
        """Create a copy of the decision for each of `numbers`, and put it on the queue `pipe`."""
        for number in numbers:
            pipe.put(self._copy_decision(number))

    def _copy_decision(self, number: int) -> Decision:
        model = self._model
        self._earlier_s = self._span_s - number * self._every_s
        body: Any = decode_body(model.intent)
        (group,) = body.classes
        asset = f"{model.intent.header.member}/{self._folder}/{number % self._assets}"
        generation = number // self._assets + 1
        previous = self._newest.get(asset)
        item = msgspec.structs.replace(group.items[0], generation=generation, previous=previous)
        run = RunReference("bench", f"{self._folder}-{number}", "step", "job")
        groups = (msgspec.structs.replace(group, asset=asset, items=(item,)),)
        intent = self._sign_modified_copy(model.intent, (), classes=groups, run=run)
        subject = (intent.id,)
        vote_request = self._sign_modified_copy(model.ask, subject, intent=intent.id)
        votes = tuple(
            self._sign_modified_copy(vote, subject, intent=intent.id, ask=vote_request.id)
            for vote in model.votes
        )
        ids = tuple(sorted(vote.id for vote in votes))
        permit = self._sign_modified_copy(
            model.permit, subject, intent=intent.id, ask=vote_request.id, votes=ids
        )
        shared_fields = {"intent": intent.id, "permit": permit.id, "asset": asset}
        start = self._sign_modified_copy(model.start, (permit.id,), run=run, **shared_fields)
        version = {"start": start.id, "generation": generation, "previous": previous}
        materialization = self._sign_modified_copy(model.actuation, (permit.id,), **shared_fields, **version)
        self._newest[asset] = materialization.id
        return Decision(intent, vote_request, votes, permit, start, materialization)

    def _sign_modified_copy(
        self, record: SignedRecord, subject: tuple[bytes, ...], **changes: Any
    ) -> SignedRecord:
        body = encode(msgspec.structs.replace(decode_body(record), **changes))
        header = msgspec.structs.replace(
            record.header,
            at=record.header.at - self._earlier_s,
            subject=subject,
            body=build_body_reference(body),
        )
        return sign_record(header, body, self._signers[header.member])


def _store_decision(store: Store, decision: Decision) -> Head:
    """Store a decision and its materialization as the node's own, and return the asset's new head."""
    intent = decision.intent
    vote_request = decision.ask
    materialization = decision.actuation
    body: Any = decode_body(materialization)
    intent_body: Any = decode_body(intent)
    row = IntentRow(
        intent.id, intent_body.run.run, "step", sha256(intent.id), "permitted", b"", intent.header.at
    )
    store.save_intent(row)
    store.put_vote_request_once(intent.id, vote_request.header.at, vote_request)
    for vote in decision.votes:
        if vote.header.member == intent.header.member:
            store.put_vote_once(intent.id, vote_request.header.at, vote)
    store.put((intent, decision.permit, decision.start, materialization), own=True)
    store.put(decision.votes)
    coalition = materialization.header.coalition or b""
    slot = compute_slot_subject(coalition, materialization.header.member, body.asset, "", body.generation)
    store.index_under_subject(slot, materialization.id)
    return Head(coalition, body.asset, "", body.generation, materialization.id)


def _load_latest_decision(store: Store) -> Decision:
    """Load the records of the decision behind the latest materialization in a node's store."""
    (materialization,) = store.find_by_kind("actuation", limit=1)
    body: Any = decode_body(materialization)
    intent, permit, start = store.get([body.intent, body.permit, body.start])
    permit_body: Any = decode_body(permit)
    (vote_request,) = store.get([permit_body.ask])
    return Decision(intent, vote_request, tuple(store.get(permit_body.votes)), permit, start, materialization)

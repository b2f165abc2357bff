"""Maintains this node's append-only log in a coalition, including its checkpoints and their cosignatures.

This module starts the log, signs checkpoints, and verifies witnesses' cosignatures. It also detects whether the disk
was reverted to an earlier state. The log's entries are appended by the store, not by this module.

No call waits for the network, because `node/core/witnessing.py` sends the requests to witnesses and delivers their
replies.

Spec: docs/spec/logs.md.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import structlog
from msgspec.structs import replace

from comity.attestation.authority.authoring import SigningIdentity
from comity.attestation.logs.notes import Checkpoint, SignedNote, Verifier, cosign, parse_note, sign_note
from comity.attestation.logs.origins import (
    SignedCheckpoint,
    build_cosigner_verifier,
    build_log_origin,
    is_origin_in_coalition,
    verify_checkpoint,
)
from comity.attestation.logs.tree import build_consistency_proof
from comity.attestation.logs.witness import AddCheckpointRequest
from comity.node.client.problems import RequestRefusedError
from comity.node.clock import DAY_S, HOUR_S, Clock
from comity.node.core.control_records import list_control_records, write_control_record
from comity.node.core.identity import NodeIdentity
from comity.node.store.log_tree import LogTree
from comity.node.store.queries import Store
from comity.node.store.state_rows import CheckpointRow, LogRow, WitnessCosignatureRow
from comity.protocol.bodies.governance import NodeCertificate
from comity.protocol.bodies.outcome import Parameter
from comity.protocol.errors import DecodeError, StoreError
from comity.protocol.limits import COSIGNED_AHEAD_S, COSIGNED_WITHIN_S

log = structlog.get_logger("comity.node")

SIGN_EVERY_S: Final = 60
"""The minimum number of seconds between checkpoints, except for a report or a shutdown.

Each checkpoint costs every witness a disk write.
"""
HOURLY_CHECKPOINT_RECORDS_MIN: Final = 64
"""The number of new records at which one checkpoint per hour is retained. With fewer, one per day is retained."""


@dataclass(frozen=True, slots=True)
class WitnessReply:
    """A witness's reply to a request to cosign a checkpoint. Nothing in it is trusted without a signature.

    Attributes:
        lines: the witness's cosignatures, as signature lines to append to the checkpoint. They are valid only if they
            were made with one of the witness's public `keys`.
        stored_notes: the latest signed checkpoints of this node's logs that the witness has.
        size: the size of this node's log when the witness last saw it, according to the witness.
        problem: a message that explains why the witness did not cosign.
    """

    keys: Sequence[Verifier] = ()
    lines: bytes = b""
    stored_notes: Sequence[bytes] = ()
    size: int | None = None
    problem: str = ""


class NodeLog:
    """The node's append-only logs in one coalition's store, with their checkpoints and cosignatures.

    There can be several logs, because the node starts a new one whenever its key changes. After `start_or_verify` has
    run, the last log is the one for the current key. Methods that take `certificates` expect the certificates of all of
    this node's keys, oldest first.

    Attributes:
        problems: the reason why each witness's last reply had no cosignature, keyed by witness.
    """

    def __init__(self, identity: NodeIdentity, store: Store, clock: Clock) -> None:
        self._identity = identity
        self._store = store
        self._clock = clock
        self._signing_identity = identity.signing_identity
        self._coalition = identity.signing_identity.coalition or b""
        self.logs = store.find_all(LogRow, self._coalition)
        self.problems: dict[str, str] = {}
        self.witnesses: Callable[[], dict[str, str]] = dict
        """A callback, set by `WitnessTask`, that maps each witness's name to its problem, which is empty if none."""
        self._witness_sizes: dict[str, int] = {}
        self._signed_at: float | None = None
        self._up_to_date_at = 0
        """When the latest checkpoint was last seen to cover all leaves. This is wall-clock time, because the monotonic
        clock would miss a system suspend.
        """

    @property
    def origin(self) -> str:
        """The name of the log that this node's current key signs, or an empty string until that log is started."""
        is_own = self.logs and self.logs[-1].key == self._signing_identity.signer.key_id
        return self.logs[-1].origin if is_own else ""

    @property
    def size(self) -> int:
        return self._store.count_leaves() - self.logs[-1].first if self.logs else 0

    @property
    def is_disk_reverted(self) -> bool:
        """Whether the disk was reverted to an earlier state, in which case the node stops signing.

        The evidence is a checkpoint that this node signed but that no longer matches the records in its store.
        """
        return bool(self.origin and self.logs[-1].ahead)

    def update_certificate(self, identity: SigningIdentity) -> None:
        """Switch to a signing identity that has the same key but a new certificate."""
        self._signing_identity = identity

    def get_latest_checkpoint(self) -> CheckpointRow | None:
        return next(iter(self._store.find_all(CheckpointRow, self.origin, last=1)), None)

    def list_cosignatures(self) -> list[WitnessCosignatureRow]:
        """List the latest cosignature from each witness."""
        return self._store.find_all(WitnessCosignatureRow, self.origin)

    # Starting the log

    def start_or_verify(
        self,
        certificates: Sequence[NodeCertificate],
        *,
        is_lost: bool = False,
        restored: tuple[int, int] | None = None,
    ) -> None:
        """Start the log for the node's current key, or verify the existing log against its latest checkpoint.

        Call this method before the node signs anything else.

        Args:
            is_lost: whether the node's store is a replacement for one that was lost.
            restored: the times of the backup and of the restore, if the node directory was restored since the last log
                started.

        Raises:
            `StoreError`: if a log that this node started is missing from the store. Starting a new log would then
                misrepresent the node's history.
        """
        if self.origin:
            self.check_notes_against_store(
                [stored.note] if (stored := self.get_latest_checkpoint()) is not None else [], certificates
            )
            return
        store = self._store
        now = self._clock.now()
        identity = self._signing_identity
        if len(list_control_records(store, "log_begins")) > len(self.logs):
            raise StoreError(
                "The store was modified and is missing a log that this node started. Restore the node from"
                " a backup."
            )
        origin = build_log_origin(
            identity.member, self._coalition, identity.signer.public_key, now if is_lost else 0
        )
        parameters: dict[str, Parameter] = {"log": origin, "cause": "lost" if is_lost else "start"}
        before, first = (self.logs[-1], store.count_leaves()) if self.logs else (None, 0)
        with store.open_batch(durable=True):
            if before is not None:
                root = LogTree(store, before.first).compute_root(0, self.size)
                parameters |= {
                    "cause": "key",
                    "previous": before.origin,
                    "size": self.size,
                    "root": root.hex(),
                }
            elif store.count_leaves():
                # Epochs alone are enough to indicate an upgrade, because a node whose steps all ran in audit mode has
                # signed no decisions.
                parameters |= {
                    "cause": "upgrade",
                    "pruned": store.read_prune_cutoff(),
                    "copied": store.copied_at,
                }
            if restored is not None:
                parameters |= {"backup": restored[0], "restored": restored[1]}
            store.save(LogRow(self._coalition, first, origin, identity.signer.key_id, b""))
            write_control_record(store, identity, now, "log_begins", parameters)
            self.logs = store.find_all(LogRow, self._coalition)
            self.check_notes_against_store([before.ahead] if before is not None else [], certificates)
            # Computing the first root hash over an earlier release's records takes seconds, so do it here instead of
            # delaying a decision.
            self._get_merkle_tree().compute_root(0, self.size)

    def _get_merkle_tree(self) -> LogTree:
        return LogTree(self._store, self.logs[-1].first)

    # Checkpoints

    def sign_checkpoint(self, *, at_once: bool = False) -> bool:
        """Sign a checkpoint if the log has grown, at most once a minute, and return whether one was signed.

        `at_once` lifts the once-a-minute limit.

        The checkpoint and the log entries that it covers are flushed to disk before this method returns. Without the
        flush, a power failure could lose those entries, and the node could later sign a conflicting checkpoint.
        """
        if not self.origin or self.is_disk_reverted:
            return False
        before = self.get_latest_checkpoint()
        size = self.size
        moment = self._clock.monotonic()
        now = self._clock.now()
        if before is not None and before.size >= size:
            self._up_to_date_at = now
            return False
        if not at_once and self._signed_at is not None and moment < self._signed_at + SIGN_EVERY_S:
            return False
        with self._store.open_batch(durable=True):
            signer = self._signing_identity.signer
            root = self._get_merkle_tree().compute_root(0, size)
            self._signed_at = moment
            if not root:
                log.error("log_damaged", log=self.origin)
                return False
            note = sign_note(str(Checkpoint(self.origin, size, root)), self.origin, signer)
            dated = cosign(
                note, build_cosigner_verifier(self._identity.node, signer.public_key).name, signer, now
            )
            self._prune_last_checkpoint()
            self._store.save(CheckpointRow(self.origin, size, now, 0, note.with_signatures(dated).to_bytes()))
        self._up_to_date_at = now
        return True

    def _prune_last_checkpoint(self) -> None:
        """Thin out the stored checkpoints before a new one is saved, by deleting the latest if it is redundant.

        The latest checkpoint is redundant if it was signed soon after the previous one. However, it is retained if it
        has a witness's cosignature and the previous checkpoint has none.
        """
        if len(stored := self._store.find_all(CheckpointRow, self.origin, last=2)) <= 1:
            return
        earlier, last = stored
        spacing = HOUR_S if last.size - earlier.size >= HOURLY_CHECKPOINT_RECORDS_MIN else DAY_S
        if abs(last.at - earlier.at) < spacing and (earlier.witnesses or not last.witnesses):
            self._store.delete(CheckpointRow, last.origin, last.size)

    # Witnesses

    def needs_cosignature(self, witness: str) -> bool:
        """Check whether `witness` has yet to cosign the latest checkpoint."""
        newest = self.get_latest_checkpoint()
        cosigned = self._store.find(WitnessCosignatureRow, self.origin, witness)
        return newest is not None and (cosigned is None or cosigned.size != newest.size)

    def build_cosign_request(self, witness: str) -> tuple[AddCheckpointRequest, bytes] | None:
        """Build the request for a witness to cosign the latest checkpoint.

        Returns the request and the log's root hash at the size that the witness last saw, or `None` if the store lacks
        any of the required data.
        """
        newest = self.get_latest_checkpoint()
        cosigned = self._store.find(WitnessCosignatureRow, self.origin, witness)
        if newest is None or (note := _try_parse_note(newest.note)) is None:
            return None
        old = self._witness_sizes.get(witness, cosigned.size if cosigned is not None else 0)
        old = old if 0 <= old <= newest.size else 0
        hash_of = self._get_merkle_tree().compute_root
        proof = tuple(build_consistency_proof(old, newest.size, hash_of))
        request = AddCheckpointRequest(old, proof, SignedNote(note.text, note.lines[:1]).to_bytes())
        return (request, hash_of(0, old)) if all(proof) else None

    def process_witness_reply(
        self,
        witness: str,
        request: AddCheckpointRequest | None,
        reply: WitnessReply,
        certificates: Sequence[NodeCertificate],
    ) -> bool:
        """Process a witness's reply to a cosigning request, and return whether the request should be retried.

        A retry is needed if the request assumed the wrong value for the log size that the witness last saw.
        """
        witness_checkpoints = (
            signed.checkpoint for signed in self.check_notes_against_store(reply.stored_notes, certificates)
        )
        size = next((other.size for other in witness_checkpoints if other.origin == self.origin), reply.size)
        sent = verify_checkpoint(request.note, certificates) if request is not None else None
        if request is None or sent is None:
            self.problems.pop(witness, None)
            return False
        if not reply.lines:
            self._witness_sizes[witness] = request.old_size if size is None else size
            is_ahead = size is not None and size > sent.checkpoint.size
            ahead_message = (
                f"the witness reports {size} records, which is more than this node's latest checkpoint"
                " contains"
            )
            self.problems[witness] = (
                ahead_message if is_ahead else reply.problem or "the witness did not cosign"
            )
            return size not in (None, request.old_size) and not is_ahead
        self._witness_sizes[witness] = sent.checkpoint.size
        self.problems.pop(witness, None)
        if problem := self._store_cosignature(witness, sent, reply):
            self.problems[witness] = problem
        return False

    def _store_cosignature(self, witness: str, sent: SignedCheckpoint, reply: WitnessReply) -> str:
        """Verify and store a witness's cosignature. Return an error message if it is invalid, or an empty string."""
        full_note = _try_parse_note(sent.note.to_bytes() + reply.lines)
        size = sent.checkpoint.size
        # Reuse the sent text, because an empty line in the response would make part of the signatures parse as the
        # note's text.
        note = SignedNote(sent.note.text, full_note.lines if full_note is not None else ())
        valid = [(key, *dated) for key in reply.keys if (dated := note.find_valid_cosignature(key))]
        if not valid:
            return "the response does not contain a valid cosignature from the witness's key"
        key, at, line = valid[0]
        if at > self._clock.now() + COSIGNED_AHEAD_S:
            return f"the witness's clock is more than {COSIGNED_AHEAD_S} seconds ahead of this node's"
        if at < self._clock.now() - COSIGNED_WITHIN_S:
            return f"the witness's clock is more than {COSIGNED_WITHIN_S} seconds behind this node's"
        if size < self.size and self._clock.now() >= self._up_to_date_at + 2 * SIGN_EVERY_S:
            # A new timestamp on an old checkpoint would make the records after it appear late. The next checkpoint
            # covers them.
            return ""
        with self._store.open_batch():
            cosigned = sent.note.with_signatures(line).to_bytes()
            self._store.save(WitnessCosignatureRow(self.origin, witness, str(key), size, at, cosigned))
            stored = self._store.find(CheckpointRow, self.origin, size)
            if stored is not None and (full_note := _try_parse_note(stored.note)) is not None:
                full_note = full_note.with_signatures(line)
                self._store.save(
                    replace(stored, witnesses=len(full_note.lines) - 2, note=full_note.to_bytes())
                )
        return ""

    def check_notes_against_store(
        self, notes: Iterable[bytes], certificates: Sequence[NodeCertificate]
    ) -> list[SignedCheckpoint]:
        """Compare signed checkpoints (`notes`) with the node's store, to detect whether the store has lost records.

        Only the checkpoints that this node signed in this coalition are compared, and those are returned. The node can
        have several successive logs, and the effect of a mismatch depends on which log the checkpoint is for:

        - For an earlier log, the node signs a record of the loss and continues.
        - For the current log, or a later log that the store lacks, the node stops signing.
        """
        signed = filter(None, (verify_checkpoint(note, certificates) for note in dict.fromkeys(notes)))
        own = [note for note in signed if is_origin_in_coalition(note.checkpoint.origin, self._coalition)]
        keys = [certificate.key for certificate in certificates]
        current_key = self._signing_identity.signer.public_key
        for signed_note in own:
            if not self.origin or self.is_disk_reverted or self._is_consistent_with(signed_note.checkpoint):
                continue
            origin = signed_note.checkpoint.origin
            key = signed_note.certificate.key
            is_earlier_log = (
                origin < self.origin if key == current_key else current_key in keys[keys.index(key) :]
            )
            if is_earlier_log:
                # The node can't sign anything while another coalition's log shows that the disk was reverted.
                with suppress(RequestRefusedError):
                    self._report_lost_records(signed_note.checkpoint)
                continue
            log.error(
                "store_set_back",
                log=origin,
                signed=signed_note.checkpoint.size,
                held=self._get_leaf_range(origin)[1],
            )
            self.logs[-1] = replace(self.logs[-1], ahead=signed_note.note.to_bytes())
            with self._store.open_batch(durable=True):
                self._store.save(self.logs[-1])
        return own

    def _get_leaf_range(self, origin: str) -> tuple[int, int]:
        """Return the position of a log's first entry in the store, and how many of that log's entries the store has."""
        ends = [*(row.first for row in self.logs[1:]), self._store.count_leaves()]
        for row, end in zip(self.logs, ends, strict=True):
            if row.origin == origin:
                return row.first, end - row.first
        return 0, 0

    def _is_consistent_with(self, checkpoint: Checkpoint) -> bool:
        first, leaf_count = self._get_leaf_range(checkpoint.origin)
        return (
            checkpoint.size <= leaf_count
            and LogTree(self._store, first).compute_root(0, checkpoint.size) == checkpoint.root
        )

    def _report_lost_records(self, checkpoint: Checkpoint) -> None:
        origin = checkpoint.origin
        size = checkpoint.size
        reported_losses = (
            control.parameters for control in list_control_records(self._store, "records_lost")
        )
        if not any(
            other.get("log") == origin and int(other.get("signed", 0)) >= size for other in reported_losses
        ):
            log.warning("records_lost", log=origin, signed=size)
            loss: dict[str, Parameter] = {"log": origin, "signed": size, "root": checkpoint.root.hex()}
            loss["held"] = self._get_leaf_range(origin)[1]
            write_control_record(self._store, self._signing_identity, self._clock.now(), "records_lost", loss)


def _try_parse_note(data: bytes) -> SignedNote | None:
    try:
        return parse_note(data)
    except DecodeError:
        return None

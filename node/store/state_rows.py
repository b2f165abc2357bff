"""The row classes of a node's small tables: checkpoints, cosignatures, the OpenLineage outbox, lists of files.

They hold facts that a node keeps for itself, and that no record has. Each kind has a table of its own.
A new kind needs a class here, and a table with the same columns in a new schema (`tables`). `Store.save`, `Store.find`
and `Store.delete` serve all kinds.
"""

from __future__ import annotations

from typing import ClassVar, Final, Self

import msgspec

_COLUMN_TYPES: Final[dict[str, type]] = {"int": int, "str": str, "bytes": bytes}


class TableRow(msgspec.Struct, frozen=True, gc=False):
    """A row of `table`. Its fields are the columns in their order, and the first ones are the key."""

    table: ClassVar[str]

    @classmethod
    def from_columns(cls, values: tuple[object, ...]) -> Self:
        """A row from its columns. SQLite takes any type in any column: a value of a wrong type is read as empty."""
        kinds = (_COLUMN_TYPES.get(cls.__annotations__[name]) for name in cls.__struct_fields__)
        pairs = zip(values, kinds, strict=True)
        return cls(*(value if kind is None or isinstance(value, kind) else kind() for value, kind in pairs))


class VerifiedProgressRow(TableRow, frozen=True):
    """The number of governance records that this node has verified, and a digest of them (`core/verified_feed.py`)."""

    table = "verified_marks"
    coalition: bytes
    records: int
    digest: bytes


class RecordLossRow(TableRow, frozen=True):
    """The time since which this incarnation of the store may lack records of its node (`core/lost_records.py`)."""

    table = "losses"
    coalition: bytes
    incarnation: bytes
    since: int


class RecoveryProgressRow(TableRow, frozen=True):
    """The oldest lost record that a peer has sent back to this incarnation. `at` is 0 once it has sent all."""

    table = "regained"
    coalition: bytes
    peer: str
    incarnation: bytes
    at: int
    record: bytes


class BallotRecoveryRow(TableRow, frozen=True):
    """The `Store.copied_at` after which this node has learned again what it had said in ballots (`core/next_epoch.py`)."""

    table = "ballots_recalled"
    coalition: bytes
    copied: int


class RestoredCredentialRow(TableRow, frozen=True):
    """The state that other coalitions give a credential after a restore (`core/restored_credentials.py`)."""

    table = "carried_over"
    credential: bytes
    state: str


class LineageOutboxRow(TableRow, frozen=True):
    """The OpenLineage outbox (`notify/lineage_outbox.py`).

    Attributes:
        records_sent, failures_sent: how many records of the node's own log, and how many failures, were sent.
        failures: how many failures were noted.
    """

    table = "lineage_outbox"
    coalition: bytes
    records_sent: int
    failures_sent: int
    failures: int


class StepFailureRow(TableRow, frozen=True):
    """A step that has failed, in the outbox.

    Attributes:
        records_before: the size of the node's own log at that time.
        starts, codes: the ids of the step's starts and the codes of the causes, each as a list in MessagePack.
    """

    table = "lineage_failures"
    coalition: bytes
    number: int
    records_before: int
    at: int
    starts: bytes
    codes: bytes


class DatasetRow(TableRow, frozen=True):
    """The place in which the newest version of a slot was written, by the naming rules of OpenLineage."""

    table = "datasets"
    realm: str
    asset: str
    partition: str
    namespace: str
    name: str


class ReturnedColumnsRow(TableRow, frozen=True):
    """The columns that a step last returned for an export, as JSON (`derived_state/returned_columns.py`)."""

    table = "returned"
    member: str
    asset: str
    at: int
    note: bytes


class SubtreeRootRow(TableRow, frozen=True):
    """The root over `count` leaves from a position on (`log_tree`)."""

    table = "subtrees"
    first: int
    count: int
    root: bytes


class LogRow(TableRow, frozen=True):
    """A log of this node (`core/own_log.py`). It has the leaves from the position `first` to those of the next log.

    Attributes:
        key: the id of the key that signs its checkpoints.
        ahead: a note that the node has signed and that the store does not lead to, if one is known.
    """

    table = "logs"
    coalition: bytes
    first: int
    origin: str
    key: bytes
    ahead: bytes


class CheckpointRow(TableRow, frozen=True):
    """A checkpoint of this node. Its note has the signature, the node's time, and the first line of each witness."""

    table = "checkpoints"
    origin: str
    size: int
    at: int
    witnesses: int
    note: bytes


class WitnessCosignatureRow(TableRow, frozen=True):
    """The newest cosignature of a witness on a log of this node, in a note of its own. `key` is its verifier key."""

    table = "witnessed"
    origin: str
    witness: str
    key: str
    size: int
    at: int
    note: bytes


class CosignedCheckpointRow(TableRow, frozen=True):
    """The newest checkpoint of another node's log that this node has cosigned (`core/cosigning.py`)."""

    table = "cosigned"
    node: str
    origin: str
    size: int
    at: int
    note: bytes


class AssetSourceRow(TableRow, frozen=True):
    """Code of an asset that a step or a reviewer has named. `lists` has digests, in JSON."""

    table = "sources"
    asset: str
    source: bytes
    at: int
    lists: str


class FileListRow(TableRow, frozen=True):
    """The digests of some files by their paths, in JSON."""

    table = "file_lists"
    digest: str
    files: bytes

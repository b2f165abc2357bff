"""Defines the row classes for a node's small tables, such as checkpoints, cosignatures, and the OpenLineage outbox.

These tables contain the node's private state, which doesn't appear in any record. Each row class has its own table.

To add a kind of row, define a class here, and add a table with the same columns in a new schema version (see
`node/store/tables.py`). `Store.save`, `Store.find`, and `Store.delete` work with every row class.
"""

from __future__ import annotations

from typing import ClassVar, Final, Self

import msgspec

_COLUMN_TYPES: Final[dict[str, type]] = {"int": int, "str": str, "bytes": bytes}


class TableRow(msgspec.Struct, frozen=True, gc=False):
    """The base class for a row of the SQLite table named by `table`.

    The fields correspond to the table's columns, in order, and the leading fields form the primary key.
    """

    table: ClassVar[str]

    @classmethod
    def from_columns(cls, values: tuple[object, ...]) -> Self:
        """Build a row from its column values.

        SQLite allows a value of any type in any column, so a value of the wrong type is replaced with an empty value.
        """
        kinds = (_COLUMN_TYPES.get(cls.__annotations__[name]) for name in cls.__struct_fields__)
        pairs = zip(values, kinds, strict=True)
        return cls(*(value if kind is None or isinstance(value, kind) else kind() for value, kind in pairs))


class NodeRow(TableRow, frozen=True):
    """The base class for a row that belongs to the whole node. Access it only through `node/core/node_state.py`."""

    protects_data: ClassVar[bool] = True
    """Whether overlooking a row could remove a protection. If so, saving the row syncs it to disk."""


class FactRow(TableRow, frozen=True):
    """A fact about the database file itself."""

    table = "facts"
    name: str
    value: str


READY_FACT: Final = FactRow("node_state", "1")
"""Marks a node-wide database whose creation has finished. See `node/maintenance/node_database.py`."""
MIGRATED_FACT: Final = FactRow("node_state_moved", "1")
"""Marks a coalition's store that relies on a node-wide database, and has no node-wide rows of its own."""
REPLACEMENT_FACT: Final = FactRow("replacement", "1")
"""Marks a database that was created after node-wide rows had been lost."""
REVISION_FACT_NAME: Final = "node_state_revision"
"""The fact whose number grows with each change to the node-wide rows that protect data. A coalition's store gets the
number after the node-wide database, so a higher number in a store shows that the database was reverted.
"""
REVISIONS_PER_SECOND: Final = 1_000_000
"""A revision is at least its time multiplied by this number, which shows when a reverted database was last current."""
REVERT_FACT_PREFIX: Final = "reverted "
"""Starts the name of a fact that marks a reverted node-wide database. Its value is the node's key ID and a revision."""


class VerifiedProgressRow(TableRow, frozen=True):
    """A watermark that lets the node skip reverifying its stored governance records at startup.

    Governance records are those that every member needs, such as credentials. The row has the number of records
    verified so far, and a digest of them. See `node/core/verified_feed.py`.
    """

    table = "verified_marks"
    coalition: bytes
    records: int
    digest: bytes


class RecordLossRow(TableRow, frozen=True):
    """The time, `since`, from which this node's own records may be missing from its store.

    A store has a random ID, which changes after a crash of the machine or when the file is copied. `incarnation` is
    that ID at the time the row was written. A new ID means that more records may have been lost, so the node ignores
    the old row and computes `since` again. See `node/core/lost_records.py`.
    """

    table = "losses"
    coalition: bytes
    incarnation: bytes
    since: int


class RecoveryProgressRow(TableRow, frozen=True):
    """The progress of recovering this node's lost records from one peer.

    `record` and `at` are the ID and timestamp of the oldest record that the peer has sent back so far. `at` is 0 once
    the peer has sent everything.

    `incarnation` is the random ID that the store had when the row was written. The row is ignored once that ID changes.
    """

    table = "regained"
    coalition: bytes
    peer: str
    incarnation: bytes
    at: int
    record: bytes


class BallotRecoveryRow(TableRow, frozen=True):
    """A marker that this node has recovered its own votes on the coalition's next epoch.

    A store that is a copy, such as a restored backup, may be missing those votes. `copied` is the time at which the
    copy was detected (`Database.copied_at`), so the marker doesn't apply to a later copy. See
    `node/core/next_epoch.py`.
    """

    table = "ballots_recalled"
    coalition: bytes
    copied: int


class RestoredCredentialRow(TableRow, frozen=True):
    """A credential's state, inferred from the node's other coalitions after a restore from a backup.

    The backup may lack a revocation or suspension that another coalition still knows about. See
    `node/core/restored_credentials.py`.
    """

    table = "carried_over"
    credential: bytes
    state: str


class LineageOutboxRow(TableRow, frozen=True):
    """The delivery progress of the OpenLineage outbox (see `node/notify/lineage_outbox.py`).

    Attributes:
        records_sent, failures_sent: how many records from the node's own log, and how many step failures, have been
            sent.
        failures: how many step failures have been recorded.
    """

    table = "lineage_outbox"
    coalition: bytes
    records_sent: int
    failures_sent: int
    failures: int


class StepFailureRow(TableRow, frozen=True):
    """A step failure that is queued to be sent as an OpenLineage event.

    Attributes:
        records_before: the size of the node's own log when the step failed.
        starts: the IDs of the records that marked the start of the step, as a MessagePack list.
        codes: the cause codes of the failure, as a MessagePack list.
    """

    table = "lineage_failures"
    coalition: bytes
    number: int
    records_before: int
    at: int
    starts: bytes
    codes: bytes


class DatasetRow(NodeRow, frozen=True):
    """The location where the latest version of an asset partition was written, as an OpenLineage dataset name."""

    table = "datasets"
    realm: str
    asset: str
    partition: str
    namespace: str
    name: str


class VersionFactsRow(NodeRow, frozen=True):
    """Local facts about a partition's latest version. See `node/derived_state/record_gaps.py`.

    Attributes:
        generation: the version that the row describes, or 0 if there is none. A later version outdates the row.
        view_sources: if the version is a view, the IDs of the assets that it reads, as JSON. Otherwise empty.
        has_lost_write: 1 if a pipeline found a later write whose record a restore lost, or 2 if the node
            refused to record a later write.
    """

    table = "version_facts"
    realm: str
    asset: str
    partition: str
    generation: int
    view_sources: bytes
    has_lost_write: int


class RelationRow(NodeRow, frozen=True):
    """The latest version that dbt built into a relation, with its `RelationBuild` as JSON.

    `is_measured` is 0 if the step built several relations, and the version's content is that of another one. See
    `node/derived_state/relations.py`.
    """

    table = "relations"
    realm: str
    key: str
    asset: str
    version: bytes
    is_measured: int
    build: bytes


class VersionRelationRow(NodeRow, frozen=True):
    """The `Relation` of a partition's version `generation`, as JSON. It is ignored once there is a later version."""

    table = "version_relations"
    realm: str
    asset: str
    partition: str
    generation: int
    relation: bytes


class FileCheckRow(NodeRow, frozen=True):
    """The marker of an uploaded file. See `node/derived_state/file_checks.py`.

    Attributes:
        name: the file's name, which contains its version number and digest.
        start: the ID of the start record under which the file was uploaded.
        was_closed: whether the file's permit had the terms of a closed export.
        level: a `CheckLevel`.
        file: a `CheckedFile` as JSON, or empty if the node didn't read the file.
    """

    table = "file_checks"
    asset: str
    partition: str
    name: str
    start: bytes
    was_closed: int
    level: str
    file: bytes


class InspectionRow(TableRow, frozen=True):
    """The latest result of inspecting a partition's stored data. See `node/derived_state/inspections.py`.

    Attributes:
        name: the name under which the asset's heads are stored in the environment `realm`.
        generation: the version that the data was compared with, or 0 if the partition had no record.
        head: the partition's highest generation in this store at that time. The row is ignored once that increases.
        rank: the position of the status in `STATUSES_BY_RANK`, from best to worst.
        reporter: the name of the worker that reported the result, or an empty string for a local program.
        details: what the inspection found, as JSON.
    """

    table = "inspections"
    name: str
    partition: str
    realm: str
    generation: int
    head: int
    rank: int
    at: int
    reporter: str
    details: bytes


class ReturnedColumnsRow(NodeRow, frozen=True):
    """The columns that a step most recently returned for an export, as JSON.

    See `node/derived_state/returned_columns.py`.
    """

    table = "returned"
    protects_data = False
    member: str
    asset: str
    at: int
    note: bytes


class ModelLineageRow(NodeRow, frozen=True):
    """The latest `ModelLineage` of a dbt model, as JSON. See `node/derived_state/model_lineage.py`."""

    table = "model_lineage"
    protects_data = False
    asset: str
    at: int
    lineage: bytes


class UntracedBuildRow(NodeRow, frozen=True):
    """An `UntracedBuild` since an asset's latest record, as JSON. See `node/derived_state/unrecorded_builds.py`.

    `intents` has the IDs of the step's intents in all coalitions, as a MessagePack list.
    """

    table = "untraced_builds"
    realm: str
    asset: str
    name: str
    intents: bytes
    build: bytes


class HookTargetRow(NodeRow, frozen=True):
    """A dbt node that other nodes' hooks write, and their inputs as JSON. See `node/derived_state/hook_targets.py`."""

    table = "hook_targets"
    realm: str
    node: str
    inputs: bytes


class AdoptedSourcesRow(NodeRow, frozen=True):
    """The IDs of the assets upstream of an adopted one, as JSON. See `node/derived_state/unobserved_rows.py`."""

    table = "adopted_sources"
    asset: str
    sources: bytes


class AuditedClassesRow(NodeRow, frozen=True):
    """The classes of an asset's builds in audit mode, as JSON. See `node/derived_state/audited_classes.py`."""

    table = "audited_classes"
    asset: str
    coalition: bytes
    classes: bytes


class DescriptionRow(NodeRow, frozen=True):
    """The latest `AssetDescription` of an asset, as JSON. See `node/derived_state/descriptions.py`."""

    table = "descriptions"
    protects_data = False
    asset: str
    at: int
    description: bytes


class StoppedStepRow(NodeRow, frozen=True):
    """One day's stops of one kind, as JSON. See `node/derived_state/stopped_steps.py`.

    `slot` is the day's number modulo the number of retained days, and `kind` is a digest.
    """

    table = "stopped_steps"
    protects_data = False
    slot: int
    kind: bytes
    entry: bytes


class DeliveryRow(TableRow, frozen=True):
    """The ID of the observation of a version's delivery, and the encoded `Delivery` whose digest it contains."""

    table = "deliveries"
    version: bytes
    record: bytes
    details: bytes


class SignedDetailsRow(TableRow, frozen=True):
    """The salted details of an upload attempt or a recipient's entry, by the digest that an observation shows."""

    table = "signed_details"
    digest: bytes
    details: bytes


class RecipientRow(NodeRow, frozen=True):
    """One revision of a recipient's entry, as JSON. See `node/derived_state/recipients.py`.

    Attributes:
        is_removed: 1 if the revision removes the recipient, in which case `entry` repeats its last entry.
        restore: identifies the node's latest restore at the time, or is empty.
        salt, record: the salt of the entry's digest, and the ID of the observation that contains that digest.
    """

    table = "recipients"
    key: str
    revision: int
    at: int
    is_removed: int
    restore: str
    salt: bytes
    record: bytes
    entry: bytes


class AttemptRow(NodeRow, frozen=True):
    """An `Attempt` to send an export, as JSON. See `node/derived_state/export_attempts.py`.

    Attributes:
        name: the hex ID of the version or, if the attempt didn't get that far, the ID of the run.
        number: the position among the export's attempts, because `at` has whole seconds.
    """

    table = "attempts"
    asset: str
    name: str
    at: int
    number: int
    status: str
    attempt: bytes


class ErasureNoticeRow(NodeRow, frozen=True):
    """One of a recipient's erasure notices, as JSON. See `node/derived_state/erasure_notices.py`."""

    table = "erasure_notices"
    recipient: str
    number: int
    notice: bytes


class ErasureBacklogRow(NodeRow, frozen=True):
    """The erasures that a recipient hasn't been told about, as JSON. See `node/derived_state/erasure_notices.py`."""

    table = "erasure_backlogs"
    recipient: str
    backlog: bytes


class RecipientChangeRow(TableRow, frozen=True):
    """An encoded `RecipientChange`, with the log position, time, and ID of the observation that has its digest."""

    table = "recipient_changes"
    asset: str
    position: int
    at: int
    record: bytes
    details: bytes


class SubtreeRootRow(TableRow, frozen=True):
    """The cached Merkle root of the `count` log leaves that start at position `first`.

    See `node/store/log_tree.py`.
    """

    table = "subtrees"
    first: int
    count: int
    root: bytes


class LogRow(TableRow, frozen=True):
    """One of this node's append-only logs.

    The store numbers the entries of all logs in a single sequence. This log runs from position `first` up to the start
    of the next log. See `node/core/own_log.py`.

    Attributes:
        key: the ID of the key that signs the log's checkpoints.
        ahead: a checkpoint that the node once signed but that doesn't match the stored entries, if one is known.
    """

    table = "logs"
    coalition: bytes
    first: int
    origin: str
    key: bytes
    ahead: bytes


class CheckpointRow(TableRow, frozen=True):
    """A checkpoint of this node's own log.

    `note` is the signed checkpoint text. It includes the node's signature, the node's timestamp, and each witness's
    first cosignature.
    """

    table = "checkpoints"
    origin: str
    size: int
    at: int
    witnesses: int
    note: bytes


class WitnessCosignatureRow(TableRow, frozen=True):
    """A witness's latest cosignature on one of this node's logs.

    `note` is the signed checkpoint text that contains the cosignature. `key` is the public key that verifies it.
    """

    table = "witnessed"
    origin: str
    witness: str
    key: str
    size: int
    at: int
    note: bytes


class CosignedCheckpointRow(TableRow, frozen=True):
    """The latest checkpoint of another node's log that this node has cosigned.

    See `node/core/cosigning.py`.
    """

    table = "cosigned"
    node: str
    origin: str
    size: int
    at: int
    note: bytes


class AssetSourceRow(TableRow, frozen=True):
    """The digest of the code that produces an asset, as reported by a step or a reviewer.

    The code is described by file lists, each of which maps paths to file digests. `lists` contains the digests of those
    lists, as JSON.
    """

    table = "sources"
    asset: str
    source: bytes
    at: int
    lists: str


class FileListRow(TableRow, frozen=True):
    """A mapping from file paths to file digests, stored as JSON."""

    table = "file_lists"
    digest: str
    files: bytes

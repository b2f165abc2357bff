"""Lists the selected partitions of a project, each with its latest record and its stored data."""

from __future__ import annotations

import contextlib
import os
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from typing import Any, Final

import msgspec

from comity.node.client import (
    ColumnAnnotationSpec,
    NodeClient,
    NodeError,
    OutputSpec,
    PermittedOutput,
    StepRequest,
)
from comity.node.client.adoption_schemas import InspectionResult, LatestRecord, RememberedExport
from comity.node.client.connections import resolve_outage_wait
from comity.node.client.descriptions import AssetDescription
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import InspectionStatus, PartitionName, WriteEvidence
from comity.node.client.version_responses import SkippedAsset
from comity.protocol.errors import ComityError
from comity.steps.dbt.live_tables import LiveTables
from comity.steps.enforcement.export_checks import format_column_names, looks_like_email
from comity.steps.evidence.measurement import CodeMeasurement
from comity.steps.node_access.node_location import create_node_client, find_configured_node
from comity.steps.node_access.preview_selection import detect_preview
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.interfaces import FileMissingError
from comity.steps.stored_data.dbt_partitions import StoredDbtModels
from comity.steps.stored_data.partitions import StoredPartition
from comity.steps.tables.formats import UnwritableError

PARTITIONS_PER_BATCH: Final = 200
"""The number of partitions that are read between two progress messages, and evaluated in one request."""
REASON_CHARS_MAX: Final = 700
"""The maximum length of a reason that comes from an error."""
PARTNER_REASON: Final = "it belongs to a partner, who provides its lineage"
_MISSING_TABLE_ERRORS: Final = frozenset({"CatalogException", "NoSuchTableError", "TableNotFoundError"})
"""The errors with which DuckDB, Iceberg, and Delta Lake report a table that doesn't exist."""


class SelectionOptions(msgspec.Struct, frozen=True):
    """The options of `comity adopt` and `comity inspect`.

    `select` is a Dagster asset selection or comma-separated asset names. `file` or `module` contains the definitions.
    For a plain dbt project, `dbt` is its directory, and `dbt_options` has the options with which dbt parses it.
    `is_deferred` is set if a local node adopts the tables that dbt defers to.
    On a worker, `home` is empty, and the environment specifies the node.
    """

    home: str
    select: str
    file: str = ""
    module: str = ""
    search: tuple[str, ...] = ()
    purpose: str = ""
    credential: str = ""
    wait_s: float = 60.0
    dbt: str = ""
    dbt_options: tuple[str, ...] = ()
    is_deferred: bool = False


@dataclass(eq=False)
class SelectedAsset:
    """A selected asset.

    Attributes:
        name: Its name in requests to the node.
        subject: The column that identifies the person whom each row is about, or an empty string.
        has_location: Whether it is a dbt node, or declares where it stores its data.
        is_view: Whether it is a dbt view.
        is_incremental: Whether it is a dbt model that may retain rows from earlier runs.
        declares_storage: Whether it is a Dagster asset that declares a file or table, or an external asset that
            specifies its IO manager.
    """

    name: str
    display_name: str
    notes: Sequence[ColumnAnnotationSpec]
    parents: list[str]
    subject: str
    is_external: bool
    has_location: bool
    is_view: bool
    is_incremental: bool
    declares_storage: bool = False


@dataclass(eq=False)
class SelectedPartition:
    """A partition with its latest record and its stored data.

    Attributes:
        problem: Why the data couldn't be read, or an empty string.
        is_missing: Whether that is because nothing is stored.
        export: The table that is inspected, if it was found through the node and not through the project.
        is_leftover: Whether the project no longer builds that table.
    """

    asset: SelectedAsset
    partition: str
    record: LatestRecord
    stored: StoredPartition = field(default_factory=StoredPartition)
    problem: str = ""
    is_missing: bool = False
    export: RememberedExport | None = None
    is_leftover: bool = False

    @property
    def name(self) -> PartitionName:
        return PartitionName(self.asset.name, self.partition)

    @property
    def is_declared_list(self) -> bool:
        """Whether this is a filter list whose location the project declares, so that its data must be there."""
        return self.record.is_stored_list and self.asset.declares_storage

    def describe_stale_list(self, reason: str) -> InspectionResult:
        """Return the inspection result after which the node no longer trusts this list's record."""
        status: InspectionStatus = "changed" if self.stored.is_comparable(self.record) else "unreadable"
        return InspectionResult(
            self.asset.name, status, self.partition, self.record.actuation, reason, is_overwritten=True
        )

    def is_upload(self, permitted: PermittedOutput) -> bool:
        """Check whether the asset is a step that only sends closed exports somewhere, and stores no table."""
        if not permitted.has_allowlist or permitted.columns:
            return False
        return not (
            self.asset.has_location
            or self.asset.is_external
            or self.stored.columns
            or self.stored.content.seal
        )

    def describe_violation(self, error: UnwritableError, permitted: PermittedOutput) -> InspectionResult:
        """Return the inspection result for rows that failed their check with `error`."""
        columns = [
            name for name in self.stored.list_withheld_columns(permitted) if not looks_like_email(name)
        ]
        reason = error.problem
        if len(columns) > 1:
            reason += f" Withheld columns with values: {format_column_names(columns)}."
        if columns and self.stored.matches(self.record):
            reason += (
                " The data still matches its record. This check uses the current policy and the inputs' latest classes,"
                " so an input may have gained a class after these rows were written."
            )
        result = InspectionResult(self.asset.name, "violates", self.partition, self.record.actuation, reason)
        return replace(result, columns=columns, is_overwritten=self.may_be_overwritten())

    def may_be_overwritten(self) -> bool:
        """Check whether a failed check is about the recorded table, and not about rows that are known to be intact."""
        stored = self.stored
        if stored.is_record_out_of_reach or stored.matches(self.record) or stored.is_compacted(self.record):
            return False
        # If two tables were checked, only a hash shows which of them has changed.
        return not stored.has_other_table or stored.is_comparable(self.record)

    @contextlib.contextmanager
    def catch_read_errors(self) -> Generator[None]:
        """Turn any error in the block into this partition's `problem`, except a failed request to the node."""
        try:
            yield
        except NodeError:
            raise
        except Exception as exc:  # noqa: BLE001  # the project's own code may raise any exception
            is_table_missing = type(exc).__name__ in _MISSING_TABLE_ERRORS
            self.is_missing = is_table_missing or isinstance(exc, (FileNotFoundError, FileMissingError))
            if is_table_missing:
                text = f"The table, or something that it refers to, doesn't exist ({type(exc).__name__})."
            elif isinstance(exc, ComityError):
                text = str(exc)
            elif isinstance(exc, FileNotFoundError) or (isinstance(exc, OSError) and exc.errno):
                text = f"{type(exc).__name__}: {exc}"
            else:
                # Another library's message may quote the data that it couldn't parse.
                text = f"Reading it raised {type(exc).__name__}. To see the error, load the asset yourself."
            self.problem = text[:REASON_CHARS_MAX]


class StoredProject(ABC):
    """A loaded project and its node. There is a subclass for Dagster, and one for plain dbt.

    Attributes:
        parents: The assets that each of the project's assets reads, by name.
        credential: The run's preview, or else the credential of the options, or else the project's.
    """

    def __init__(
        self,
        options: SelectionOptions,
        parents: dict[str, list[str]],
        tables: LiveTables,
        credential: str = "",
    ) -> None:
        self.options = options
        self.parents = parents
        self.credential = detect_preview(os.environ) or options.credential or credential
        node = (
            NodeClient.from_directory(options.home)
            if options.home
            else create_node_client(find_configured_node())
        )
        self.client = RetryingClient(node, resolve_outage_wait(options.wait_s))
        self.records = StoredDataClient(self.client if node.is_worker else node, self.credential)
        self._run_id = uuid.uuid4()
        self.dbt = StoredDbtModels(tables)

    @cached_property
    def code(self) -> CodeMeasurement:
        return self.measure_code()

    @abstractmethod
    def measure_code(self) -> CodeMeasurement: ...

    @abstractmethod
    def select_assets(self, skipped: list[SkippedAsset]) -> list[SelectedAsset]:
        """Return the selected assets and the external assets that they read, and add partners' assets to `skipped`."""

    @abstractmethod
    def open_partition(self, selected: SelectedPartition, *, is_inspection: bool) -> StoredPartition: ...

    @abstractmethod
    def read_column_lineage(self, name: str) -> tuple[Sequence[ColumnAnnotationSpec], bool]:
        """Return an asset's column annotations, and whether its SQL shows the sources of all of its columns."""

    @abstractmethod
    def read_description(self, name: str) -> AssetDescription | None:
        """Return an asset's description, or `None` if the project only refers to the asset."""

    @abstractmethod
    def get_dbt_manifest(self, name: str) -> Mapping[str, Any]:
        """Return the manifest of a model's dbt project."""

    @abstractmethod
    def hash_model_code(self, name: str) -> str:
        """Return an asset's `OutputSpec.model_code`, which is empty unless it is a dbt model."""

    @abstractmethod
    def collect_write_evidence(self, selected: SelectedPartition) -> WriteEvidence: ...

    @abstractmethod
    def has_reader(self, name: str) -> bool:
        """Check whether the project materializes an asset, and has another asset that reads it."""

    def is_own_asset(self, name: str) -> bool:
        """Check whether the project defines an asset, and the asset isn't a partner's."""
        return name in self.parents

    def list_partition_keys(self, asset: SelectedAsset) -> dict[str, bool]:
        """Return an asset's partition keys, each with whether to look for data even if it has no record."""
        del asset
        return {"": True}

    def select_finished_runs(self, runs: set[str]) -> list[str]:
        """Return those of the given runs that are known to have ended."""
        del runs
        return []

    def iter_batches(
        self, assets: Sequence[SelectedAsset], say: Callable[[str], None], *, is_inspection: bool = False
    ) -> Iterator[list[SelectedPartition]]:
        """Yield the assets' partitions in batches, with their stored data hashed, and report the progress."""
        partitions = self._list_partitions(assets)
        remaining = iter(partitions)
        done = 0
        while batch := list(islice(remaining, PARTITIONS_PER_BATCH)):
            say(f"reading {batch[0].asset.display_name} ({done + 1:,} of {len(partitions):,})")
            self.dbt.load_relations(
                self.records, [each.name for each in batch if each.asset.name in self.dbt.assets]
            )
            for selected in batch:
                if selected.record.excluded in ("", "ungoverned"):
                    with selected.catch_read_errors():
                        selected.stored = self.open_partition(selected, is_inspection=is_inspection)
            done += len(batch)
            yield batch

    def _list_partitions(self, assets: Iterable[SelectedAsset]) -> list[SelectedPartition]:
        """List the partitions that have a record or that may have data."""
        slots = [(asset, *entry) for asset in assets for entry in self.list_partition_keys(asset).items()]
        records = self.records.list_latest_records(
            [PartitionName(asset.name, key) for asset, key, _ in slots]
        )
        return [
            SelectedPartition(asset, key, record)
            for (asset, key, is_known), record in zip(slots, records, strict=True)
            if is_known or record.actuation
        ]

    def get_purpose(self, asset: SelectedAsset) -> str:
        del asset
        return self.options.purpose

    def build_request(self, step: str, partitions: Sequence[SelectedPartition]) -> StepRequest:
        """Build the request that describes existing partitions, which must all have the same purpose.

        For a Delta, Iceberg, or database table, it states that the table retains rows from earlier versions. Those rows
        then keep their classes, even if they were compacted or modified.
        """
        outputs = [
            OutputSpec(
                selected.asset.name,
                selected.partition,
                reads=[],
                column_notes=list(selected.asset.notes),
                keeps_rows=selected.stored.keeps_rows,
                has_reader=self.has_reader(selected.asset.name),
            )
            for selected in partitions
        ]
        purpose = self.get_purpose(partitions[0].asset)
        request = StepRequest("comity", f"{step}-{self._run_id}", step, step, self.code.digest, outputs)
        return replace(request, purpose=purpose, credential=self.credential)

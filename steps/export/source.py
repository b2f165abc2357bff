"""Defines the interface of an export's source, finds its record, and presents it to `comity.step` as an input."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from comity.node.client import CodedReason, NodeClient, PermittedOutput
from comity.node.client.problems import format_truncated_list
from comity.node.client.source_schemas import RecordedSource, SourceLookupRequest
from comity.node.client.step_schemas import DatasetLocation
from comity.node.client.stored_data_schemas import WriteEvidence
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import quote_asset_for_shell
from comity.steps.lifecycle.errors import ReadRefused
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.lifecycle.versions import NewVersion
from comity.steps.python_api.assets import Asset
from comity.steps.python_api.location_base import AssetLocation
from comity.steps.storage.input_asset import InputAsset
from comity.steps.storage.interfaces import StoredVersion
from comity.steps.tables.arrow import pa
from comity.steps.tables.csv_header import NO_EXPECTED_COLUMNS, ExpectedColumns
from comity.steps.tables.data_frames import RequestedTableType


@dataclass(frozen=True, slots=True)
class SourceIdentity:
    """Where a source is, without credentials, and the asset partition that its sidecar names, if it has one."""

    display: str
    datasets: list[DatasetLocation]
    sidecar_asset: str = ""
    sidecar_partition: str = ""
    is_file: bool = False


@dataclass(frozen=True, slots=True)
class ColumnReader:
    """Reads some of a source's columns, any number of times.

    Attributes:
        count: The number of columns that can be read.
        read: Returns an Arrow batch reader over the columns at some positions, and fetches at most that many rows at a
            time.
        unreadable: The names of any other columns, which the login may not read.
        format_grant: Returns the statement that lets the login read some of those.
    """

    count: int
    read: Callable[[Sequence[int], int], Any]
    unreadable: Sequence[str] = ()
    format_grant: Callable[[Sequence[str]], str] = str


class Source(ABC):
    """A table or file to export. Its rows can be read once, after any comparison with a record.

    Attributes:
        claimed_record: The record that only `--source-asset` links to the source, if there is one.
        expected_columns: The names that identify the header of a CSV file.
    """

    is_separator_detected = False
    claimed_record: RecordedSource | None = None
    expected_columns: ExpectedColumns = NO_EXPECTED_COLUMNS

    def require_claimed_columns(self, names: Sequence[str]) -> None:
        """Refuse a source whose columns aren't those of the asset that it is said to be, if no hash can confirm that.

        Classes are inherited by column name, so a renamed column would lose them.
        """
        record = self.claimed_record
        if record is None or not record.unhashed_columns:
            return
        if set(map(str.casefold, names)) != set(map(str.casefold, record.unhashed_columns)):
            text = (
                f"The source is not {record.asset}, because it doesn't have the same columns, so a renamed column"
                " would lose its classes. Create the source in a governed step, or replace --source-asset with"
                " `--unrecorded` to apply only the export's own policy entry."
            )
            raise ReadRefused(text, [CodedReason("content_changed", message=text)])

    @abstractmethod
    def identify(self) -> SourceIdentity:
        """Check that the source exists, without reading its rows."""

    def find_view_sources(self) -> list[DatasetLocation]:
        """Return the tables and views behind a view, at any depth. One without a name stands for any unknown ones."""
        return []

    @abstractmethod
    def open_snapshot(self) -> AbstractContextManager[None]:
        """Return the context in which the other methods see the same rows."""

    @abstractmethod
    def to_input_asset(self, lifecycle: StepLifecycle, location: AssetLocation) -> InputAsset[Any]:
        """Return the source as an input that is hashed in the way that its record specifies."""

    @abstractmethod
    def accept_version(self, version: StoredVersion[Any]) -> None:
        """Remember the content of a partition that matches its record."""

    def describe_writes(self, asset: str) -> WriteEvidence:
        """Return what the node must know to decide whether the record of `asset` still describes the source."""
        del asset
        return WriteEvidence()

    @abstractmethod
    def open_reader(self) -> Any:
        """Return an Arrow batch reader over all rows."""

    def open_column_reader(self) -> ColumnReader | None:
        """Return a way to read single columns of a source that has no record, if its format has one."""
        return None

    def count_rows(self) -> int:
        return sum(int(batch.num_rows) for batch in self.open_reader())

    def require_consistent_pseudonyms(self, permitted: PermittedOutput) -> None:  # noqa: B027  # files compare exactly
        """Refuse to pseudonymize a column in which values that the source treats as equal are spelled differently."""


class SourceLocation(AssetLocation):
    """One recorded partition of a source. `Step.read` verifies all partitions, but returns no rows."""

    def __init__(self, asset: Asset, source: Source) -> None:
        super().__init__(asset)
        self._source = source

    def to_input_asset(self, lifecycle: StepLifecycle, *, loads: bool) -> InputAsset[Any]:
        del loads
        return self._source.to_input_asset(lifecycle, self)

    def parse_version(self, version: StoredVersion[Any]) -> object:
        self._source.accept_version(version)
        return pa.table({})

    def convert_tables(self, tables: Sequence[Any], requested: RequestedTableType) -> object:
        del requested
        return tables[0]

    def write(self, lifecycle: StepLifecycle, table: object) -> None:
        raise NotImplementedError

    def commit(self, lifecycle: StepLifecycle) -> NewVersion | None:
        raise NotImplementedError

    def discard_output(self) -> None:
        """Do nothing, because a source is never an output."""


def find_source_record(
    client: NodeClient, source: Source, identity: SourceIdentity, source_asset: str, *, is_unrecorded: bool
) -> tuple[list[Asset], bool]:
    """Return the recorded partitions that a source must match, and whether a possible record was ignored.

    Raises:
        `ReadRefused`: if the source may have a record, and the user must say which.
        `ConfigError`: if `source_asset` has no record, or the source is known to contain another asset.
        `NodeError`: if the request fails.
    """
    names = [name for name in (source_asset, identity.sidecar_asset) if name]
    response = client.find_recorded_sources(SourceLookupRequest(identity.datasets, names))
    named = dict(zip(names, response.named, strict=True))
    candidates = {match.asset: match for match in response.exact}
    if match := named.get(identity.sidecar_asset):
        candidates[match.asset] = match
    if source_asset:
        match = named[source_asset]
        if match is None:
            raise ConfigError(f"{source_asset} has no record on this node. Check the name in --source-asset.")
        if candidates and match.asset not in candidates:
            raise ConfigError(
                f"{identity.display} was recorded as {format_truncated_list(list(candidates))}, not as"
                f" {source_asset}. Correct or remove --source-asset."
            )
        if not candidates and match.is_unhashed_and_filtered:
            text = (
                f"Comity can't confirm that {identity.display} is {match.asset}, which was filtered or masked, because"
                f" its record has no content hash. Export {match.asset} from where it was recorded. Otherwise, add its"
                " filters and masks to the export's entry, and replace --source-asset with `--unrecorded`."
            )
            raise ReadRefused(text, [CodedReason("content_changed", message=text)])
        source.claimed_record = None if candidates else match
        candidates = {match.asset: match}
    if len(candidates) == 1:
        return _list_partitions(next(iter(candidates.values())), identity), False
    if candidates:
        problem = f"Several assets were recorded in this location: {format_truncated_list(list(candidates))}."
        raise _build_ambiguity_error(identity, f"{problem} Pass the current one as --source-asset.")
    if not (response.similar or identity.sidecar_asset):
        return [], _check_view_sources(
            client, source.find_view_sources(), identity.display, is_unrecorded=is_unrecorded
        )
    if is_unrecorded:
        return [], True
    if not response.similar:
        problem = f"Its sidecar is for {identity.sidecar_asset}, which has no record on this node."
        raise _build_ambiguity_error(identity, f"{problem} To ignore the sidecar, add `--unrecorded`.")
    match = response.similar[0]
    raise _build_ambiguity_error(
        identity,
        f"{match.asset} was recorded in a similar location ({match.location}). If this is the same data, add"
        f" `--source-asset {quote_asset_for_shell(match.asset)}`. Otherwise, add `--unrecorded`.",
    )


def _check_view_sources(
    client: NodeClient, datasets: list[DatasetLocation], view: str, *, is_unrecorded: bool
) -> bool:
    """Refuse an unrecorded view that may read recorded assets, or return whether the user has ignored any."""
    if not datasets:
        return False
    response = client.find_recorded_sources(SourceLookupRequest(datasets))
    assets = list(dict.fromkeys(match.asset for match in response.exact or response.similar))
    if is_unrecorded or not assets:
        return bool(assets)
    verb = "reads" if response.exact else "may read"
    name = quote_asset_for_shell(assets[0]) if len(assets) == 1 else "ASSET"
    text = (
        f"{view} is a view that has no record, but {verb} recorded data, whose classes and owners would"
        f" be lost: {format_truncated_list(assets)}. If the view returns one asset unchanged, add"
        f" `--source-asset {name}`. Otherwise, create the view in a governed step, or add `--unrecorded` to apply"
        " only the export's own policy entry."
    )
    raise ReadRefused(text, [CodedReason("source_ambiguous", message=text)])


def _list_partitions(match: RecordedSource, identity: SourceIdentity) -> list[Asset]:
    if not identity.is_file or len(match.partitions) == 1:
        return [Asset(match.asset, partition=key) for key in match.partitions]
    if not identity.sidecar_asset:
        raise ConfigError(
            f"{match.asset} has several partitions, and {identity.display} has no sidecar that says which one"
            " it contains. Combine the partitions in an asset of their own, and export that asset."
        )
    return [Asset(match.asset, partition=identity.sidecar_partition)]


def _build_ambiguity_error(identity: SourceIdentity, advice: str) -> ReadRefused:
    text = f"Cannot tell whether {identity.display} has a record. {advice}"
    return ReadRefused(text, [CodedReason("source_ambiguous", message=text)])

"""Defines `Store`, the base class of `comity.Files` and `comity.DuckDB`.

A step uses this class to find, parse, and write an asset's tables, including assets that no policy covers. The module
also validates the stores' `versions` option, the number of earlier versions to retain.
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Final, cast

from comity.node.client import PermittedOutput
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import AssetName
from comity.steps.enforcement.obligations import validate_obligations
from comity.steps.storage.input_asset import InputAsset, StoredAsset
from comity.steps.storage.interfaces import (
    AssetPartition,
    FileError,
    Storage,
    StoredVersion,
    iter_write_batches,
)
from comity.steps.storage.samples_and_previews import IN_PLACE
from comity.steps.tables.formats import UnwritableError

if TYPE_CHECKING:
    from comity.steps.storage.exchange.partner_copies import PartnerCopies

DEFAULT_RETAINED_VERSIONS: Final = 2
VERSIONS_MAX: Final = 1_000
"""The default and the maximum number of earlier versions that a store retains for each asset."""


def validate_retained_versions(versions: int) -> None:
    """Raise `ConfigError` unless `versions`, the number of earlier versions to retain, is within the allowed range."""
    if not 0 <= versions <= VERSIONS_MAX:
        raise ConfigError(f"`versions` must be between 0 and {VERSIONS_MAX}, got {versions}.")


class Store(ABC):
    """The base class for Comity's own stores, which stage each version and save its signed records next to it."""

    __slots__ = ()

    written_kind: ClassVar[type]
    """The type that a step returns to indicate that it has already written its table directly."""
    makes_copies: ClassVar[bool] = False
    """Whether partners can get this store's tables only through copies that Comity creates."""
    seals: ClassVar[bool] = False
    """Whether the store can save versions sealed (encrypted)."""
    versions: int

    @property
    @abstractmethod
    def primary_storage(self) -> Storage[Any, Any]:
        """The storage for the assets' regular versions, not the results of previews or non-default execution modes."""

    @abstractmethod
    def get_partner_asset(self, name: str) -> InputAsset[Any]:
        """Return a partner's asset as an input that is read from the files that the partner has shared.

        `name` is the asset's full ID.

        Raises:
            `ConfigError`: if the store has no location to read that partner's files from.
        """

    def has_location_for(self, name: str) -> bool:
        """Check whether the store has a location to read a partner's asset from.

        If it doesn't, a step fetches the asset from the partner's node.
        """
        del name
        return False

    @abstractmethod
    def parse_version(self, found: StoredVersion[Any], *, partners: bool) -> object:
        """Parse a stored version into an Arrow or pandas table.

        Set `partners` if the version came from a partner. The table's size in memory is then limited.
        """

    @abstractmethod
    def read_written_table(self, written: Any) -> object:
        """Read a table that the step has already written directly. `written` is the step's reference to that table."""

    def get_storage(self, folder: str) -> Storage[Any, Any]:
        """Return the storage backend for a step's output folder, as chosen by `get_output_folder`.

        The folder `IN_PLACE` selects the storage for regular versions. Any other folder, such as a preview's, has its
        own separate storage.
        """
        return (
            self.primary_storage if folder == IN_PLACE else self.primary_storage.with_isolated_storage(folder)
        )

    def get_own_asset(self, name: str, path: Sequence[str]) -> StoredAsset:
        """Return one of this organization's assets as an input, given its ID (`name`) and asset key (`path`)."""
        return StoredAsset(name, self.primary_storage, tuple(path))

    def get_input_asset(self, name: str, path: Sequence[str], *, partners: bool = False) -> InputAsset[Any]:
        return self.get_partner_asset(name) if partners else self.get_own_asset(name, path)

    def get_partner_copies(self, member: str, slot: AssetPartition) -> PartnerCopies | None:
        """Return the object that manages an asset partition's copies for partners, or `None` if it isn't published.

        Raises:
            `ConfigError`: if the asset is published but no location is shared with partners.
        """
        del member, slot
        return None

    def require_writable(
        self, folder: str, slots: Sequence[AssetPartition], permitted: Sequence[PermittedOutput]
    ) -> None:
        """Check, before the step runs, that the asset partitions can be written, each under its permit if it has one.

        Raises:
            `UnwritableError`: if this release of Comity can't meet one of a permit's obligations.
            `ConfigError`, `FileError`: if the store has no location for an output, or for its copies for partners.
        """
        self.get_storage(folder).require_valid_names(*slots)
        for slot, output in zip(slots, permitted, strict=False):
            validate_obligations(output.obligations)
            if folder == IN_PLACE:
                self.get_partner_copies(AssetName.from_id(output.asset).member, slot)

    def is_written_table(self, value: object) -> bool:
        return isinstance(value, self.written_kind)

    def resolve_written_tables(self, value: object) -> object:
        """Replace each reference to a directly written table, such as a `WrittenFile`, with the table's contents.

        `value` is what the step returned, and may be a mapping of several outputs. An unreadable file is replaced with
        `None`. No error is raised here, because the problem is reported later, when Comity tries to store the file.
        """
        if isinstance(value, Mapping):
            return {
                name: self.resolve_written_tables(part)
                for name, part in cast("Mapping[object, object]", value).items()
            }
        with contextlib.suppress(UnwritableError, FileError):
            return self.read_written_table(value) if self.is_written_table(value) else value
        return None

    def prepare_ungoverned(self, value: object) -> Any:
        """Convert a table to the store's own format, without applying any permit.

        Raises:
            `UnwritableError`: if the table can't be stored in this format.
        """
        from comity.steps.tables.batches import convert_step_output
        from comity.steps.tables.data_frames import get_default_table_kind, with_table_kind

        if self.is_written_table(value):
            return self.primary_storage.import_written_table(value)
        return self.primary_storage.prepare(
            with_table_kind(convert_step_output(value), get_default_table_kind(value))
        )

    def write_ungoverned(self, tables: Mapping[AssetPartition, object], folder: str = IN_PLACE) -> None:
        """Write tables that no policy covers to the primary storage or a preview's folder, without creating records."""
        prepared = ((slot, self.prepare_ungoverned(table)) for slot, table in tables.items())
        for batch in iter_write_batches(prepared, lambda pair: pair[1]):
            with self.get_storage(folder).open_batch() as storage:
                for slot, table in batch:
                    storage.write_ungoverned(slot, table)

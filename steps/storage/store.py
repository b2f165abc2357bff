"""The base class of `comity.Files` and `comity.DuckDB`: the limits of `versions`, and ungoverned writes.

A store of tables as a step sees it: where an asset is written, how it is found, and how it is parsed.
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
"""Versions before the newest that a store keeps of each asset: by default, and at most."""


def validate_retained_versions(versions: int) -> None:
    """Raises: ConfigError: a store cannot keep so many earlier versions."""
    if not 0 <= versions <= VERSIONS_MAX:
        raise ConfigError(f"`versions` must be between 0 and {VERSIONS_MAX}, got {versions}.")


class Store(ABC):
    """A store of Comity. Its versions are staged, and have their records beside them."""

    __slots__ = ()

    written_kind: ClassVar[type]
    """The type by which the work says that it has written its table itself."""
    makes_copies: ClassVar[bool] = False
    """Whether partners get tables of this store only as copies that Comity makes."""
    seals: ClassVar[bool] = False
    """Whether the store can keep versions sealed."""
    versions: int

    @property
    @abstractmethod
    def primary_storage(self) -> Storage[Any, Any]:
        """The place of the assets themselves."""

    @abstractmethod
    def get_partner_asset(self, name: str) -> InputAsset[Any]:
        """The copies of a partner's asset, by its whole id.

        Raises:
            ConfigError: the store has no copies of that partner.
        """

    def has_location_for(self, name: str) -> bool:
        """Whether the store reads a partner's asset from a location. Otherwise a step fetches it from its writer."""
        del name
        return False

    @abstractmethod
    def parse_version(self, found: StoredVersion[Any], *, partners: bool) -> object:
        """The table that was read, of Arrow or of pandas. That of a partner may take only so much memory."""

    @abstractmethod
    def read_written_table(self, written: Any) -> object:
        """The table that the work has written itself."""

    def get_storage(self, folder: str) -> Storage[Any, Any]:
        """The place of the assets themselves for `IN_PLACE`, otherwise a separate one (`get_output_folder`)."""
        return (
            self.primary_storage if folder == IN_PLACE else self.primary_storage.with_isolated_storage(folder)
        )

    def get_own_asset(self, name: str, path: Sequence[str]) -> StoredAsset:
        """An own asset that is to be read, by its id and by the parts of its name in this store."""
        return StoredAsset(name, self.primary_storage, tuple(path))

    def get_input_asset(self, name: str, path: Sequence[str], *, partners: bool = False) -> InputAsset[Any]:
        return self.get_partner_asset(name) if partners else self.get_own_asset(name, path)

    def get_partner_copies(self, member: str, slot: AssetPartition) -> PartnerCopies | None:
        """The copies of a partition for partners; None if the asset is not published.

        Raises:
            ConfigError: it is published, and no location is shared with partners.
        """
        del member, slot
        return None

    def require_writable(
        self, folder: str, slots: Sequence[AssetPartition], permitted: Sequence[PermittedOutput]
    ) -> None:
        """Check before the work that some slots could be written, each under its permit if it has one.

        Raises:
            UnwritableError: this version of Comity cannot meet an obligation of a permit.
            ConfigError, FileError: the store has no place for an output, or none for its copies for partners.
        """
        self.get_storage(folder).require_valid_names(*slots)
        for slot, output in zip(slots, permitted, strict=False):
            validate_obligations(output.obligations)
            if folder == IN_PLACE:
                self.get_partner_copies(AssetName.from_id(output.asset).member, slot)

    def is_written_table(self, value: object) -> bool:
        return isinstance(value, self.written_kind)

    def resolve_written_tables(self, value: object) -> object:
        """The tables of a result, also those that the work has written itself. Staging reports an unreadable file."""
        if isinstance(value, Mapping):
            return {
                name: self.resolve_written_tables(part)
                for name, part in cast("Mapping[object, object]", value).items()
            }
        with contextlib.suppress(UnwritableError, FileError):
            return self.read_written_table(value) if self.is_written_table(value) else value
        return None

    def prepare_ungoverned(self, value: object) -> Any:
        """A whole table in the store's own form. Raises: UnwritableError: the store cannot hold it."""
        from comity.steps.tables.batches import convert_step_output
        from comity.steps.tables.data_frames import get_default_table_kind, with_table_kind

        if self.is_written_table(value):
            return self.primary_storage.import_written_table(value)
        return self.primary_storage.prepare(
            with_table_kind(convert_step_output(value), get_default_table_kind(value))
        )

    def write_ungoverned(self, tables: Mapping[AssetPartition, object], folder: str = IN_PLACE) -> None:
        """Write tables that no policy covers, in place or to a preview's folder. They get no record."""
        prepared = ((slot, self.prepare_ungoverned(table)) for slot, table in tables.items())
        for batch in iter_write_batches(prepared, lambda pair: pair[1]):
            with self.get_storage(folder).open_batch() as storage:
                for slot, table in batch:
                    storage.put_ungoverned(slot, table)

    # Aliases for the names in earlier releases.
    copies = get_partner_copies
    described = resolve_written_tables
    input = get_input_asset
    is_written = is_written_table
    own = get_own_asset
    require_place = require_writable
    storage = get_storage

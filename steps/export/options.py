"""Defines the settings of one export, which come from the command line or from a recipient's entry."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from comity.node.client.file_layout import FileLayout
from comity.steps.export.filter_lists import ListImport
from comity.steps.tables.formats import CsvSettings

if TYPE_CHECKING:
    from comity.steps.export.shared_snapshot import SharedSnapshot


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    """The options of `comity export`, as its help describes them. URLs may contain passwords.

    Attributes:
        encrypt_to: The OpenPGP key itself, in ASCII armor.
        name_in_zip: The file's name within the destination, if that is a recipient's ZIP file.
        snapshot: The snapshot that the source shares with the other tables of its delivery.
    """

    asset: str
    source: str = field(repr=False)
    table: str
    destination: str = field(repr=False)
    lists: Sequence[ListImport]
    source_asset: str
    is_unrecorded: bool
    allows_hidden_rows: bool
    allows_missing_columns: bool
    allows_empty: bool
    csv: CsvSettings
    purpose: str
    wait_s: float
    home: Path | None
    credential: str
    ticket: Path | None
    layout: FileLayout = field(default_factory=FileLayout)
    encrypt_to: str = ""
    min_rows: int = 0
    max_shrink: int | None = None
    accepts_types: bool = False
    confirmed_erasures: int = 0
    is_direct_upload: bool = False
    name_in_zip: str = ""
    snapshot: SharedSnapshot | None = None

    @property
    def has_feed_settings(self) -> bool:
        """Whether any option is set that a recipient's entry would specify."""
        names = (self.asset, self.source, self.table, self.destination, self.source_asset, self.purpose)
        flags = (self.is_unrecorded, self.allows_hidden_rows, self.allows_missing_columns, self.allows_empty)
        terms = (self.lists, self.encrypt_to, self.min_rows, self.is_direct_upload)
        has_formats = (self.csv, self.layout) != (CsvSettings(), FileLayout())
        return any(names) or any(flags) or any(terms) or has_formats

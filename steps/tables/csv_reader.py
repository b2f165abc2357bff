"""Reads a CSV file of any size as Arrow batches of strings.

Importing this module imports pandas and pyarrow.
"""

from __future__ import annotations

from typing import Any, BinaryIO

from comity.steps.tables import csv_cells
from comity.steps.tables.arrow import redact_errors
from comity.steps.tables.csv_normalization import normalize_csv
from comity.steps.tables.formats import CsvSettings


@redact_errors
def open_csv_reader(
    file: BinaryIO,
    *,
    separator: str = "",
    encoding: str = "",
    decimal: str = "",
    header: int = 0,
    units: bool | None = None,
) -> Any:
    """Return a `pyarrow.RecordBatchReader` over a seekable CSV file. The options are those of `CsvSettings`.

    Raises:
        `UnwritableError`: if the file is not a table or is ambiguous. Reading a batch may raise this error too.
    """
    settings = CsvSettings(
        separator=separator, encoding=encoding, decimal=decimal, header=header, units=units
    )
    data = normalize_csv(file.read(), settings)
    return csv_cells.read_raw_csv_cells(data, csv_cells.read_csv_header(data)).to_reader()

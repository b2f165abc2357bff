"""The dlt job that `scripts/bench export --postgresql` compares Comity with. It runs in the peers' own environment.

Usage: python export_dlt_job.py URL TABLE COLUMNS FORMAT DIRECTORY
"""

from __future__ import annotations

import hmac
import importlib
import sys
from typing import Any, Final

KEY: Final = b"k" * 32


def pseudonymize(table: Any) -> Any:
    arrow: Any = importlib.import_module("pyarrow")
    ids = table["id"].cast(arrow.string()).to_pylist()
    pseudonyms = ["p_" + hmac.digest(KEY, text.encode(), "sha256")[:16].hex() for text in ids]
    return table.set_column(table.column_names.index("id"), "id", arrow.array(pseudonyms))


def main() -> None:
    dlt: Any = importlib.import_module("dlt")
    sources: Any = importlib.import_module("dlt.sources.sql_database")
    url, table, columns, file_format, folder = sys.argv[1:]
    resource = sources.sql_table(url, table, backend="connectorx", included_columns=columns.split(","))
    destination = dlt.destinations.filesystem(f"{folder}/files")
    pipeline = dlt.pipeline("export", f"{folder}/state", destination=destination)
    pipeline.run(resource.add_map(pseudonymize), loader_file_format=file_format)


if __name__ == "__main__":
    main()

"""Support for Delta and Iceberg tables that a project's own code writes.

For these tables, a materialization record's digest covers the files of one table snapshot.

- `steps/lakes/snapshot.py` defines a snapshot and its digest. `steps/lakes/delta.py` and `steps/lakes/iceberg.py`
  implement snapshots for the two formats.
- `steps/lakes/partitions.py` selects the rows for a partition key.
- `steps/lakes/writing.py` checks a table before and after a write.
- `steps/lakes/hidden_columns.py` checks values that are in a table's files but that queries don't show.
- `steps/lakes/history.py` removes old snapshots, using `steps/lakes/delta_history.py` and
  `steps/lakes/iceberg_history.py`.
- `steps/lakes/searching.py` searches the files that remain after that removal for withheld values.

Importing any of these modules imports pandas and pyarrow.
"""

from __future__ import annotations

import copy
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from comity.steps.lakes.partitions import PartitionSelector
    from comity.steps.lakes.snapshot import LakeSnapshot

_LIBRARIES: Final = ("deltalake", "pyiceberg")


def is_lake_library_imported() -> bool:
    """Check whether this process has imported `deltalake` or `pyiceberg`."""
    return any(name in sys.modules for name in _LIBRARIES)


def can_import_lake_library() -> bool:
    return any(map(find_spec, _LIBRARIES))


def load_lake_snapshot(
    value: Any, where: PartitionSelector, *, use_loaded_version: bool = False
) -> LakeSnapshot | None:
    """Return the latest snapshot of a `DeltaTable` or a pyiceberg table, or `None` for any other value.

    With `use_loaded_version`, return the snapshot that the table object has loaded instead of the latest.
    """
    libraries = {base.__module__.partition(".")[0] for base in value.__class__.__mro__}
    if "deltalake" in libraries and hasattr(value, "table_uri"):
        from comity.steps.lakes.delta import load_delta_snapshot

        version = value.version() if use_loaded_version else None
        return load_delta_snapshot(value.table_uri, value._storage_options, where, version)  # noqa: SLF001  # there is no public accessor
    if "pyiceberg" in libraries and hasattr(value, "metadata_location"):
        from comity.steps.lakes.iceberg import IcebergSnapshot, load_iceberg_snapshot

        if use_loaded_version:
            return IcebergSnapshot(copy.copy(value), where)
        return load_iceberg_snapshot(value.catalog, value.name(), where)
    return None

"""Tables of Delta and Iceberg, which the project's own code writes. A record binds the files of a snapshot.

`snapshot.py` is a snapshot with its digest, and `delta.py` and `iceberg.py` read one. `partitions.py` selects the rows of
a key. `writing.py` checks a table before and after a write, and `hidden_columns.py` what only its files show.
`history.py` removes old snapshots, with `delta_history.py` and `iceberg_history.py`. `searching.py` searches the rest.
Importing one of these modules imports pandas and pyarrow.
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
    """Whether this program has imported the library of a lake format."""
    return any(name in sys.modules for name in _LIBRARIES)


def can_import_lake_library() -> bool:
    return any(map(find_spec, _LIBRARIES))


def load_lake_snapshot(
    value: Any, where: PartitionSelector, *, use_loaded_version: bool = False
) -> LakeSnapshot | None:
    """The newest snapshot of a `DeltaTable` or of a table of pyiceberg, or its own; None for any other value."""
    libraries = {base.__module__.partition(".")[0] for base in value.__class__.__mro__}
    if "deltalake" in libraries and hasattr(value, "table_uri"):
        from comity.steps.lakes.delta import load_delta_snapshot

        version = value.version() if use_loaded_version else None
        return load_delta_snapshot(value.table_uri, value._storage_options, where, version)  # noqa: SLF001  # it has no public name
    if "pyiceberg" in libraries and hasattr(value, "metadata_location"):
        from comity.steps.lakes.iceberg import IcebergSnapshot, load_iceberg_snapshot

        if use_loaded_version:
            return IcebergSnapshot(copy.copy(value), where)
        return load_iceberg_snapshot(value.catalog, value.name(), where)
    return None

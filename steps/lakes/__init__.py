"""Tables of Delta and Iceberg, which the project's own code writes. A record binds the files of a snapshot.

`port.py` is a snapshot with its digest, and `delta.py` and `iceberg.py` read one. `writing.py` checks a table before
and after a write. Importing one of these modules imports pandas and pyarrow.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from comity.steps.lakes.port import Lake, Where

_LIBRARIES: Final = ("deltalake", "pyiceberg")


def has_library() -> bool:
    """Whether this program has imported the library of a lake format."""
    return any(name in sys.modules for name in _LIBRARIES)


def lake_in(value: Any, where: Where) -> Lake | None:
    """The newest snapshot of a `DeltaTable` or of a table of pyiceberg; None for any other value."""
    libraries = {each.__module__.partition(".")[0] for each in value.__class__.__mro__}
    if "deltalake" in libraries and hasattr(value, "table_uri"):
        from comity.steps.lakes.delta import delta_at

        return delta_at(value.table_uri, value._storage_options, where)  # noqa: SLF001  # it has no public name
    if "pyiceberg" in libraries and hasattr(value, "catalog"):
        from comity.steps.lakes.iceberg import iceberg_in

        return iceberg_in(value.catalog, value.name(), where)
    return None

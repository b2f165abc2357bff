"""Owns the state that belongs to the whole node instead of one coalition, and fails closed if it can't be read.

The state is in the *main store*, which is the database of the first coalition that the node joined. The node opens that
database even if the coalition itself is unavailable. If it can't, new rows go to another coalition's store, and
`node/maintenance/misplaced_state.py` moves them once the main store is back.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Final, TypeVar

from comity.node.client.problems import RequestRefusedError
from comity.node.core.covered_assets import GOVERNANCE_MISSING
from comity.node.store.queries import Store
from comity.node.store.state_rows import NodeRow

RowT = TypeVar("RowT", bound=NodeRow)

STATE_UNAVAILABLE_NOTICE: Final = (
    "Until this coalition's database is repaired, the node also can't share files, run dbt steps, or verify database"
    " tables in its other coalitions."
)


def build_state_unavailable_error() -> RequestRefusedError:
    # Partners can receive this message, so it contains no path or coalition name.
    message = (
        "The node can't open the database of its first coalition, which also records the checks of shared files and"
        " the assets that are stored in database tables and views."
    )
    return RequestRefusedError(
        GOVERNANCE_MISSING, message, 503, "Run `comity node doctor` to find out how to repair it."
    )


class NodeState:
    """The only access to `NodeRow` tables and held runs.

    While the state is unavailable, reading a row that protects data raises `RequestRefusedError` with the code
    `governance_missing`. Reading any other row returns only what has been saved in the meantime.

    Args:
        store: The main store or, if `is_available` is false, the store that temporarily takes new rows.
    """

    def __init__(self, store: Store, *, is_available: bool = True) -> None:
        self._store = store
        self.is_available = is_available

    def require_available(self) -> None:
        if not self.is_available:
            raise build_state_unavailable_error()

    def is_main_store(self, store: Store) -> bool:
        return self.is_available and store is self._store

    @property
    def was_lost(self) -> bool:
        """Whether the main store replaces a lost one, so that a missing row may once have existed."""
        self.require_available()
        return self._store.is_replacement

    @property
    def held_run_store(self) -> Store:
        """The store for held runs. If an entry is missing, the orchestrator's queue requests its decisions again."""
        return self._store

    def find(self, row_type: type[RowT], *key: object) -> RowT | None:
        return self._get_readable_store(row_type).find(row_type, *key)

    def find_all(self, row_type: type[RowT], *key: object) -> list[RowT]:
        return self._get_readable_store(row_type).find_all(row_type, *key)

    def find_assets_by_dataset(self, namespace: str, name: str) -> list[str]:
        self.require_available()
        return self._store.find_assets_by_dataset(namespace, name)

    def save(self, row: NodeRow) -> None:
        self._store.save(row)

    def delete(self, row_type: type[NodeRow], *key: object) -> None:
        self._store.delete(row_type, *key)

    def open_batch(self, *, durable: bool = False) -> AbstractContextManager[None]:
        return self._store.open_batch(durable=durable)

    def _get_readable_store(self, row_type: type[NodeRow]) -> Store:
        if row_type.protects_data:
            self.require_available()
        return self._store

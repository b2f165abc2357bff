"""Owns the state that belongs to the whole node instead of one coalition.

The state has its own database, which `node/maintenance/node_database.py` opens. A node doesn't run without that
database, so readers never have to check whether it is available.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from comity.node.clock import Clock
from comity.node.store.queries import Store
from comity.node.store.state_rows import (
    REPLACEMENT_FACT,
    REVISION_FACT_NAME,
    REVISIONS_PER_SECOND,
    FactRow,
    NodeRow,
)
from comity.protocol.errors import LocalProtocolError


def read_revision(store: Store) -> int:
    fact = store.find(FactRow, REVISION_FACT_NAME)
    return int(fact.value) if fact is not None else 0


class NodeState:
    """The only access to `NodeRow` tables and held runs.

    Syncing a coalition's store doesn't sync this database. A row that protects data is therefore synced when it is
    saved, so that a power loss can't lose the row while a later record or response survives.

    Args:
        database: The node-wide database, or `None` for a command that only signs records while the node is stopped.
        mirror: A coalition's store, which gets the database's revision after each change, and the node's clock.
    """

    def __init__(self, database: Store | None, mirror: tuple[Store, Clock] | None = None) -> None:
        self._database = database
        self._mirror = mirror
        self._is_batch_open = False
        self._has_protective_rows = False

    @property
    def _store(self) -> Store:
        if self._database is None:
            raise LocalProtocolError("only a running node can access the node-wide state")
        return self._database

    @property
    def was_lost(self) -> bool:
        """Whether the database replaces a lost one, so that a missing row may once have existed."""
        return self._store.find(FactRow, REPLACEMENT_FACT.name) is not None

    @property
    def held_run_store(self) -> Store:
        """The store for held runs. If an entry is missing, the orchestrator's queue requests its decisions again."""
        return self._store

    def find[RowT: NodeRow](self, row_type: type[RowT], *key: object) -> RowT | None:
        return self._store.find(row_type, *key)

    def find_all[RowT: NodeRow](self, row_type: type[RowT], *key: object) -> list[RowT]:
        return self._store.find_all(row_type, *key)

    def find_assets_by_dataset(self, namespace: str, name: str) -> list[str]:
        return self._store.find_assets_by_dataset(namespace, name)

    def save(self, row: NodeRow) -> None:
        with self.open_batch(durable=row.protects_data):
            self._store.save(row)
            self._has_protective_rows |= row.protects_data

    def delete(self, row_type: type[NodeRow], *key: object) -> None:
        self._store.delete(row_type, *key)

    @contextmanager
    def open_batch(self, *, durable: bool = False) -> Generator[None]:
        """Group writes into one transaction, which must be durable if it saves a row that protects data."""
        if self._is_batch_open or self._mirror is None:
            with self._store.open_batch(durable=durable):
                yield
            return
        mirror, clock = self._mirror
        revision = None
        self._is_batch_open = True
        self._has_protective_rows = False
        try:
            with self._store.open_batch(durable=durable):
                yield
                if self._has_protective_rows:
                    number = max(read_revision(self._store) + 1, clock.now() * REVISIONS_PER_SECOND)
                    revision = FactRow(REVISION_FACT_NAME, str(number))
                    self._store.save(revision)
        finally:
            self._is_batch_open = False
        # The database is synced first, so that a power loss can't look like a revert.
        if revision is not None:
            mirror.save(revision)

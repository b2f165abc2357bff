"""Opens, creates, checks, and replaces the node-wide database, which `node/core/node_state.py` reads and writes.

The database has the same schema as a coalition's store, and uses only the node-wide tables. Two facts show whether it
has been lost. The database gets `READY_FACT` in the transaction that fills it, and after that, every coalition's store
gets `MIGRATED_FACT`. If a store has its fact and the database doesn't, the node refuses to start. If a store has seen a
newer revision than the database's, an old copy was put back, which `disk_revert.py` treats as a reverted disk.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

from comity.attestation.authority.signing import compute_key_id
from comity.node.coalition.cards import read_card
from comity.node.core.node_state import read_revision
from comity.node.maintenance.state_migration import copy_node_rows, finish_migration, is_migrated
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.lock import StoreInUseError, StoreLock
from comity.node.store.queries import Store
from comity.node.store.snapshot import check_store_integrity, has_fact, read_facts
from comity.node.store.state_rows import (
    MIGRATED_FACT,
    READY_FACT,
    REPLACEMENT_FACT,
    REVERT_FACT_PREFIX,
    REVISION_FACT_NAME,
    FactRow,
)
from comity.node.store.translated_errors import StoreErrorTranslator
from comity.protocol.errors import ConfigError, StoreError

RECOVERY_ADVICE: Final = (
    "If you can't repair it, restore a backup with `comity node restore`. Only if you have no backup, run"
    " `comity node replace-state` (see docs/node-reference.md#node-wide-database)."
)


def describe_missing_database(path: Path) -> str:
    return (
        f"The node-wide database {path} is missing or empty. The node can't run without it, because it records the"
        f" checks of shared files and the protections of tables and views. {RECOVERY_ADVICE}"
    )


def open_node_database(make_store: Callable[[Path], Store], home: NodeDirectory, configured: Path) -> Store:
    """Open the node-wide database. At the first start, create it from the rows in the coalitions' stores.

    Args:
        configured: The `store` path from the settings.

    Raises:
        `StoreError`: if the database is in use, damaged, or lost, or if it can't be created without losing rows.
    """
    path = home.resolve_node_database_path(configured)
    if path.exists():
        with ExitStack() as undo:
            try:
                database = undo.enter_context(closing(make_store(path)))
                is_ready = database.find(FactRow, READY_FACT.name) is not None
            except StoreInUseError:
                raise
            except (StoreError, ValueError) as exc:
                raise StoreError(f"Cannot open the node-wide database ({exc}). {RECOVERY_ADVICE}") from exc
            if is_ready:
                _detect_revert(database, home, configured)
                undo.pop_all()
                return database
    _create_database(make_store, home, configured, accepts_loss=False)
    return make_store(path)


def _detect_revert(database: Store, home: NodeDirectory, configured: Path) -> None:
    """Mark the database as reverted if a coalition's store has seen a newer revision."""
    revision = read_revision(database)
    newest = 0
    for coalition in home.list_coalitions_including_damaged():
        # A store that can't be read is reported when its coalition is opened.
        with suppress(StoreError):
            facts = read_facts(coalition.resolve_store_path(configured))
            newest = max(newest, int(facts.get(REVISION_FACT_NAME, 0)))
    if newest > revision:
        key = compute_key_id(read_card(home.card).node_key)
        with database.open_batch(durable=True):
            database.save(FactRow(f"{REVERT_FACT_PREFIX}{newest}", f"{key.hex()} {revision}"))
            database.save(FactRow(REVISION_FACT_NAME, str(newest)))
            database.save(REPLACEMENT_FACT)


def _create_database(
    make_store: Callable[[Path], Store], home: NodeDirectory, configured: Path, *, accepts_loss: bool
) -> None:
    """Create the node-wide database, and migrate the stores of all coalitions, even unavailable or former ones."""
    path = home.resolve_node_database_path(configured)
    first = NodeDirectory(home.path)
    with ExitStack() as stack:
        # Opening a store upgrades its schema, after which earlier releases refuse it.
        stores: dict[NodeDirectory, Store] = {}
        unreadable: list[str] = []
        for coalition in home.list_coalitions_including_damaged():
            store_path = coalition.resolve_store_path(configured)
            try:
                if store_path.exists():
                    store = stack.enter_context(closing(make_store(store_path)))
                    if store.get_last_row_number():
                        stores[coalition] = store
            except StoreInUseError:
                raise
            except (StoreError, ValueError) as exc:
                unreadable.append(f"{store_path} can't be opened ({exc})")

        # Find out whether any rows would be left behind.
        lost = [
            coalition
            for coalition in home.list_coalitions_including_damaged()
            if coalition not in stores and coalition.run_marker.exists()
        ]
        problem = ""
        if any(map(is_migrated, stores.values())):
            problem = describe_missing_database(path)
        elif unreadable:
            problem = f"Cannot create the node-wide database, because {unreadable[0]}. {RECOVERY_ADVICE}"
        elif stores and first in lost:
            problem = (
                f"Cannot create the node-wide database, because {first.resolve_store_path(configured)}, which"
                f" contained its rows, is missing or empty. {RECOVERY_ADVICE}"
            )
        if problem and not accepts_loss:
            raise StoreError(problem)
        was_replaced = first in stores and stores[first].find(FactRow, REPLACEMENT_FACT.name) is not None

        # Fill the database in one transaction, and only then delete the original rows.
        database = stack.enter_context(closing(make_store(path)))
        with database.open_batch(durable=True):
            copy_node_rows(database, stores)
            if problem or lost or was_replaced:
                database.save(REPLACEMENT_FACT)
            database.save(
                FactRow(REVISION_FACT_NAME, str(max(map(read_revision, stores.values()), default=0)))
            )
            database.save(READY_FACT)
        for coalition, store in stores.items():
            finish_migration(database, coalition, store)


def replace_node_database(home: NodeDirectory, configured: Path) -> Path | None:
    """Replace a stopped node's lost or damaged node-wide database, and return where a damaged file was moved.

    Raises:
        `ConfigError`: if the database is intact.
        `StoreError`: if the node is running, or the disk failed.
    """
    path = home.resolve_node_database_path(configured)
    moved = None
    with StoreErrorTranslator(path), ExitStack() as stack:
        # Taking the lock fails if the node is running.
        stack.callback(StoreLock(Path(f"{path}.lock")).release)
        if _is_intact(path):
            raise ConfigError(f"The node-wide database {path} is intact, so it was not replaced.")
        aside = Path(f"{path}.damaged-{int(time.time())}")
        # SQLite would apply a leftover write-ahead log to the new file.
        for suffix in ("-wal", "-shm", ""):
            if (file := Path(f"{path}{suffix}")).exists():
                moved = file.rename(f"{aside}{suffix}")
    _create_database(Store, home, configured, accepts_loss=True)
    return moved


def _is_intact(path: Path) -> bool:
    try:
        check_store_integrity(path)
        return has_fact(path, READY_FACT)
    except StoreError:
        return False


def is_database_lost(path: Path, stores: Iterable[Path]) -> bool:
    """Check, without writing, whether the node-wide database is missing or empty although a store relies on it."""
    if path.exists() and has_fact(path, READY_FACT):
        return False
    return any(has_fact(store, MIGRATED_FACT) for store in stores)

"""Kills the migration to the node-wide database at each of its commits, and then lets a node's startup finish it."""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator, Iterator
from contextlib import closing, contextmanager
from itertools import count
from pathlib import Path

from comity.node.maintenance.node_database import open_node_database
from comity.node.maintenance.state_migration import finish_migration
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.store.queries import Store

KILLED = 9
STORE = Path("store.sqlite3")


def iter_interrupted_migrations(original: NodeDirectory, directory: Path) -> Iterator[NodeDirectory]:
    """Yield a migrated copy of a stopped node's directory for each crash point, and finally one without a crash."""
    home = NodeDirectory(directory / "interrupted")
    for commit in count():
        shutil.rmtree(home.path, ignore_errors=True)
        shutil.copytree(original.path, home.path, ignore=shutil.ignore_patterns("*.sock"))
        status = _migrate_in_child_process(home, commit)
        assert status in (0, KILLED)
        with closing(open_node_database(Store, home, STORE)) as database:
            for coalition in home.list_coalitions():
                with closing(Store(coalition.store)) as store:
                    finish_migration(database, coalition, store)
        yield home
        if status != KILLED:
            assert commit > 0
            return


def _migrate_in_child_process(home: NodeDirectory, fatal_commit: int) -> int:
    """Return the exit status of a process that dies, without any cleanup, just before its commit with that number."""
    commits = count()

    class DyingStore(Store):
        @contextmanager
        def open_batch(self, *, durable: bool = False) -> Generator[None]:
            with super().open_batch(durable=durable):
                yield
                if self._depth == 1 and next(commits) == fatal_commit:
                    os._exit(KILLED)

    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    try:
        open_node_database(DyingStore, home, STORE).close()
        os._exit(0)
    finally:
        os._exit(1)

"""Opens a stopped node so that `comity node prune` and `comity audit-mode` can sign with the node's key.

Each of these commands needs the key to add a signed record of its change to the node's coalitions.
"""

from __future__ import annotations

import sys
from collections.abc import Generator
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from dataclasses import replace
from functools import partial

from comity.node.clock import SystemClock
from comity.node.coalition.asset_coverage import load_coverage
from comity.node.core.control_records import write_control_record
from comity.node.core.core import CoalitionCore
from comity.node.core.signing_status import explain_signing_blocker
from comity.node.maintenance.audit_mode_signing import sync_audit_mode
from comity.node.maintenance.pruning_plan import PruningPlan, execute_pruning_plan
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.startup import NodeDirectoryContents, open_core, open_cores, read_node_directory
from comity.node.store.queries import Store
from comity.node.store.record_removal import StorePruner
from comity.node.telemetry.metrics import Metrics
from comity.protocol.errors import ConfigError


@contextmanager
def open_stopped_node(
    home: NodeDirectory, held: Store | None = None
) -> Generator[dict[NodeDirectory, CoalitionCore]]:
    """Open a stopped node without any networking, and yield a `CoalitionCore` for each of its coalitions.

    Like a normal startup, this locks the coalitions' stores, prepares their logs, and signs the current audit mode
    setting.

    Args:
        home: The node directory, with one coalition selected.
        held: The selected coalition's store, if the caller has already opened it.

    Raises:
        `ConfigError`, `StoreError`: for problems that would also prevent the node from starting.
        `StoreInUseError`: if the node is running.
    """
    directory = read_node_directory(home)
    # Keep log lines out of the command's output.
    with ExitStack() as stack, redirect_stdout(sys.stderr):
        stores = {home.resolve_store_path(directory.config.store): held} if held is not None else {}
        paths = {
            coalition.home: coalition.home.resolve_store_path(directory.config.store)
            for coalition in (directory, *directory.other_coalitions)
        }
        for path in paths.values():
            if path not in stores and path.exists():
                stores[path] = stack.enter_context(closing(Store(path)))

        def open_coalition(contents: NodeDirectoryContents) -> CoalitionCore:
            if paths[contents.home] not in stores:
                raise ConfigError(f"The store {paths[contents.home]} does not exist.")
            for_command = replace(contents, is_for_command=True, allow_expired_certificate=True)
            return open_core(stores.__getitem__, SystemClock(), Metrics(), for_command)

        opened, unavailable = open_cores(open_coalition, directory, {})
        first, *others = (core for _, core in opened)
        for other in others:
            first.coalitions.add(other)
        first.coalitions.unavailable = [load_coverage(coalition_home) for coalition_home in unavailable]
        sync_audit_mode(first)
        yield {coalition.home: core for coalition, core in opened}


def prune_stopped_node(home: NodeDirectory, store: StorePruner, plan: PruningPlan) -> bool:
    """Prune a stopped node's store for the coalition at `home`, and sign a record of the pruning.

    Return whether the disk space was reclaimed.

    Raises:
        `ConfigError`, `StoreError`: if the node cannot sign in that coalition. Nothing is removed.
    """
    if not plan.rows:
        return execute_pruning_plan(store, plan, sign=lambda _: None)
    with open_stopped_node(home, store.locked_store) as cores:
        core = cores.get(home)
        if core is None or core.is_disk_reverted:
            problem = explain_signing_blocker(core) if core is not None else "the coalition cannot be opened"
            raise ConfigError(
                "Nothing was removed, because the node cannot sign a record of the pruning:"
                f" {problem.removesuffix('.')}. Run `comity node doctor`."
            )
        if not core.log.origin:
            # A key without a log has never had a certificate in this coalition, so it signs no reports there either.
            return execute_pruning_plan(store, plan, sign=lambda _: None)
        sign = partial(
            write_control_record, core.store, core.identity.signing_identity, core.clock.now(), "pruned"
        )
        return execute_pruning_plan(store, plan, sign)

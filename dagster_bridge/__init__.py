"""The Dagster integration, which makes every step get a decision from the node before it runs.

Enable it with one call in `definitions.py`:

    from comity.dagster_bridge import GovernedFilesIOManager, govern, partner_assets

    defs = govern(dg.Definitions(assets=[*my_assets, *partner_assets()], resources={...}))

Each name is imported on first use, so that a process loads only the modules that it needs.
"""

from __future__ import annotations

import atexit
import gc
import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from comity.dagster_bridge.gate.failures import (
        GovernanceFailure,
        InputMissing,
        NodeUnavailable,
        ReadRefused,
        StepDeferred,
        StepRefused,
        WriteRefused,
    )
    from comity.dagster_bridge.gate.govern import govern
    from comity.dagster_bridge.io_managers.duckdb_io_manager import GovernedDuckDBIOManager
    from comity.dagster_bridge.io_managers.files_io_manager import GovernedFilesIOManager
    from comity.dagster_bridge.io_managers.pooled_asset import pooled_asset
    from comity.dagster_bridge.launch.coordinator import GovernedRunCoordinator
    from comity.dagster_bridge.launch.launcher import GovernedRunLauncher
    from comity.dagster_bridge.partners.assets import partner_assets
    from comity.dagster_bridge.partners.sensor import partner_sensor
    from comity.steps.node_access.launch_tickets import Requester, TicketFacts
    from comity.steps.storage.duckdb.storage import WrittenTable
    from comity.steps.storage.interfaces import WrittenFile

__all__ = [
    "GovernanceFailure",
    "GovernedDuckDBIOManager",
    "GovernedFilesIOManager",
    "GovernedRunCoordinator",
    "GovernedRunLauncher",
    "InputMissing",
    "NodeUnavailable",
    "ReadRefused",
    "Requester",
    "StepDeferred",
    "StepRefused",
    "TicketFacts",
    "WriteRefused",
    "WrittenFile",
    "WrittenTable",
    "govern",
    "partner_assets",
    "partner_sensor",
    "pooled_asset",
]

_MODULES: Final = {
    "GovernanceFailure": "dagster_bridge.gate.failures",
    "GovernedDuckDBIOManager": "dagster_bridge.io_managers.duckdb_io_manager",
    "GovernedFilesIOManager": "dagster_bridge.io_managers.files_io_manager",
    "GovernedRunCoordinator": "dagster_bridge.launch.coordinator",
    "GovernedRunLauncher": "dagster_bridge.launch.launcher",
    "InputMissing": "dagster_bridge.gate.failures",
    "NodeUnavailable": "dagster_bridge.gate.failures",
    "ReadRefused": "dagster_bridge.gate.failures",
    "Requester": "steps.node_access.launch_tickets",
    "StepDeferred": "dagster_bridge.gate.failures",
    "StepRefused": "dagster_bridge.gate.failures",
    "TicketFacts": "steps.node_access.launch_tickets",
    "WriteRefused": "dagster_bridge.gate.failures",
    "WrittenFile": "steps.storage.interfaces",
    "WrittenTable": "steps.storage.duckdb.storage",
    "govern": "dagster_bridge.gate.govern",
    "partner_assets": "dagster_bridge.partners.assets",
    "partner_sensor": "dagster_bridge.partners.sensor",
    "pooled_asset": "dagster_bridge.io_managers.pooled_asset",
}


def __getattr__(name: str) -> object:
    """Import a public name of this package from its defining module on first access.

    Raises:
        ModuleNotFoundError: if Dagster is not installed. The message explains what to install.
        `ConfigError`: if Dagster has changed a name that the module imports.
    """
    module = _MODULES.get(name)
    if module is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from comity.dagster_bridge.introspection.version_check import explain_import_errors

    with explain_import_errors():
        from comity.dagster_bridge.introspection.internals import is_step_process
        from comity.libraries.os_utils.garbage_collection import pause_gc

        if is_step_process() and not gc.get_freeze_count():
            # Otherwise, in every step, Comity's imports make the garbage collector scan all of Dagster's objects.
            gc.freeze()
            atexit.register(gc.unfreeze)
        with pause_gc():
            value = getattr(importlib.import_module(f"comity.{module}"), name)
    globals()[name] = value
    return value

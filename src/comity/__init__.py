"""Comity: a peer-to-peer attested execution network for data pipelines.

    with comity.step(inputs=["patients"], outputs=["released"], purpose="research") as step:
        patients = step.read("patients")
        step.write("released", patients[patients.days > 0])

Each name is imported when it is first used, so that the node and the commands load none of them.
"""

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from comity.protocol.errors import ConfigError
    from comity.steps.engines.table import Query, Table
    from comity.steps.lifecycle.errors import (
        InputMissing,
        NodeUnavailable,
        ReadRefused,
        StepDeferred,
        StepError,
        StepRefused,
        WriteRefused,
    )
    from comity.steps.pooling.requester import pool
    from comity.steps.python_api.assets import Asset
    from comity.steps.python_api.step import Step, Version, step
    from comity.steps.storage.duckdb.store import DuckDB
    from comity.steps.storage.files.store import Files
    from comity.steps.storage.interfaces import WrittenFile

__version__ = "0.9.0"

__all__ = [
    "Asset",
    "ConfigError",
    "DuckDB",
    "Files",
    "InputMissing",
    "NodeUnavailable",
    "Query",
    "ReadRefused",
    "Step",
    "StepDeferred",
    "StepError",
    "StepRefused",
    "Table",
    "Version",
    "WriteRefused",
    "WrittenFile",
    "pool",
    "step",
]

_MODULES = {
    "Asset": "steps.python_api.assets",
    "ConfigError": "protocol.errors",
    "DuckDB": "steps.storage.duckdb.store",
    "Files": "steps.storage.files.store",
    "pool": "steps.pooling.requester",
    "WrittenFile": "steps.storage.interfaces",
    **dict.fromkeys(("Query", "Table"), "steps.engines.table"),
    **dict.fromkeys(("Step", "Version", "step"), "steps.python_api.step"),
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import and return a public name from the module that defines it.

        Raises:
            ModuleNotFoundError: if the `tables` extra is not installed.
        """
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            module = importlib.import_module(f"{__name__}.{_MODULES.get(name, 'steps.lifecycle.errors')}")
        except ModuleNotFoundError as exc:
            raise ModuleNotFoundError(
                f"comity.{name} requires {exc.name}. Install the `tables` extra from the same source as"
                " Comity: pip install '/path/to/comity[tables]'",
                name=exc.name,
            ) from exc
        globals()[name] = getattr(module, name)
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})

"""Finds a plain dbt project, and loads the functions that work on it without importing `steps`."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from comity.protocol.errors import ConfigError

ENTRY_POINT_GROUP: Final = "comity.dbt"
PROJECT_FILE: Final = "dbt_project.yml"
_REQUIRED_PACKAGES: Final = ("dbt_common", "pandas", "pyarrow", "sqlglot")


def find_dbt_project(path: Path | None = None) -> Path | None:
    """Return the dbt project in `path`, if it has one. The default is dbt's variable, or the current directory."""
    from comity.libraries.sql_tracing.dbt_environment import read_dbt_setting

    folder = path or Path(read_dbt_setting("PROJECT_DIR"))
    folder = folder.parent if folder.name == PROJECT_FILE else folder
    return folder.resolve() if (folder / PROJECT_FILE).is_file() else None


def load_dbt_function(name: str) -> Callable[..., Any]:
    """Load an entry point of `steps/dbt_command/`, or raise `ConfigError` if the `dbt` extra isn't installed."""
    from importlib.metadata import entry_points

    from comity.libraries.sql_tracing.dbt_environment import WHEEL_OPTION, reject_dbt_2

    entries = list(entry_points(group=ENTRY_POINT_GROUP, name=name))
    if not entries or not all(map(find_spec, _REQUIRED_PACKAGES)):
        reject_dbt_2()
        raise ConfigError(
            "A dbt project requires the `dbt` extra. Install it in the same environment as your dbt adapter:",
            command=f"pip install '/path/to/comity[dbt]' {WHEEL_OPTION}",
        )
    function: Callable[..., Any] = entries[0].load()
    return function

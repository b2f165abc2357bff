"""Finds the installed dbt's version, and reads environment variables as that version does, without importing dbt."""

from __future__ import annotations

import os
import re
from importlib import import_module
from importlib.metadata import PackageNotFoundError, version
from typing import Final

from comity.protocol.errors import ConfigError

DBT_PACKAGES: Final = ("dbt-core", "dbt", "dbt-oss")
"""The packages that install the `dbt` module. dbt 2 has been published under all three names."""
WHEEL_OPTION: Final = "--only-binary dbt-core-experimental-parser"
"""Keeps pip and uv from choosing a release of dbt 1.12 whose parser is downloaded from outside the package index."""
_FIRST_WITH_ENGINE_PREFIX: Final = (1, 11)
_FIRST_WITH_ENV_FILE: Final = (1, 12)


def _read_version(package: str) -> tuple[int, ...]:
    """Return a package's major and minor version, or an empty tuple if the package isn't installed."""
    try:
        return tuple(map(int, re.findall(r"\d+", version(package))[:2]))
    except PackageNotFoundError:
        return ()


def reject_dbt_2() -> None:
    """Raise `ConfigError` if dbt 2 is installed. Call this before advising anyone to install dbt 1."""
    for package in DBT_PACKAGES:
        if _read_version(package) >= (2, 0):
            raise ConfigError(
                f"{package} {version(package)} is not supported, because Comity cannot enforce permits in dbt 2."
                " Installing dbt 1 here would overwrite the files of dbt 2, so create a separate virtual"
                " environment for Comity, dbt-core 1, and your adapter."
            )


def read_dbt_environment() -> dict[str, str]:
    """Return the variables that dbt would see in the current directory, including those of a `.env` file."""
    if _read_version("dbt-core") < _FIRST_WITH_ENV_FILE:
        return dict(os.environ)
    dotenv = import_module("dotenv.main")
    file = dotenv.DotEnv(dotenv.find_dotenv(usecwd=True), encoding="utf-8", override=False)
    return {name: value for name, value in file.dict().items() if value is not None} | dict(os.environ)


def read_dbt_setting(name: str, assigned: str = "") -> str:
    """Return the value that the environment sets for a dbt option such as `PROFILES_DIR`, or an empty string.

    Args:
        assigned: The value that the program which starts dbt assigns to the variable's older name, if any.
    """
    variables = read_dbt_environment()
    has_new_names = _read_version("dbt-core") >= _FIRST_WITH_ENGINE_PREFIX
    preferred = variables.get(f"DBT_ENGINE_{name}") if has_new_names else ""
    return preferred or assigned or variables.get(f"DBT_{name}", "")

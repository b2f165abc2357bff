"""Prints pip's index and certificate settings as shell `export` statements for the variables that uv reads.

uv reads neither pip.conf nor the PIP_* variables, but on many machines they are the only configuration of the package
index. Settings that uv already has, from its environment variables or its own configuration file, are not overridden.
The output is meant for `eval`, and is never displayed because it may contain credentials. This script runs before
anything is installed, on any Python version, with or without pip.
"""

from __future__ import annotations

import ast
import os
import shlex
import subprocess
import sys
from pathlib import Path

UV_INDEX_VARIABLES = ("UV_DEFAULT_INDEX", "UV_INDEX", "UV_INDEX_URL", "UV_EXTRA_INDEX_URL", "UV_CONFIG_FILE")


def read_pip_settings() -> dict[str, str]:
    """Return pip's settings without their section prefixes, taking each from its highest-priority source."""
    listing = subprocess.run(
        [sys.executable, "-m", "pip", "config", "list"], capture_output=True, text=True, check=False
    ).stdout
    sections: dict[str, dict[str, str]] = {"global": {}, "install": {}, ":env:": {}}
    for line in listing.splitlines():
        key, _, value = line.partition("=")
        section, _, name = key.rpartition(".")
        if section in sections:
            sections[section][name] = str(ast.literal_eval(value))
    # If pip is not installed, the listing is empty, but PIP_* variables may still be set.
    for variable, value in os.environ.items():
        if variable.startswith("PIP_") and value:
            sections[":env:"][variable.removeprefix("PIP_").lower().replace("_", "-")] = value
    return sections["global"] | sections["install"] | sections[":env:"]


def is_uv_index_configured() -> bool:
    """Check whether uv has its own index configuration, in an environment variable or a `uv.toml` file."""
    config = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    files = (config / "uv" / "uv.toml", Path("/etc/uv/uv.toml"), Path("/etc/xdg/uv/uv.toml"))
    return any(os.environ.get(name) for name in UV_INDEX_VARIABLES) or any(file.is_file() for file in files)


def build_uv_variables(settings: dict[str, str]) -> dict[str, str]:
    """Return the environment variables that make uv download packages the way pip would."""
    variables: dict[str, str] = {}
    if "cert" in settings and not os.environ.get("SSL_CERT_FILE"):
        variables["SSL_CERT_FILE"] = settings["cert"]
    if is_uv_index_configured():
        return variables
    if "index-url" in settings:
        variables["UV_DEFAULT_INDEX"] = settings["index-url"]
    if "extra-index-url" in settings:
        variables["UV_EXTRA_INDEX_URL"] = " ".join(settings["extra-index-url"].split())
        # pip picks the best version across all indexes. By default, uv uses only the first index that has the package.
        variables["UV_INDEX_STRATEGY"] = "unsafe-best-match"
    if "find-links" in settings:
        variables["UV_FIND_LINKS"] = ",".join(settings["find-links"].split())
    if settings.get("no-index") in {"true", "1", "yes", "on"}:
        variables["UV_NO_INDEX"] = "1"
    return variables


def main() -> None:
    """Print one shell `export` statement per line."""
    for name, value in build_uv_variables(read_pip_settings()).items():
        print(f"export {name}={shlex.quote(value)}")


if __name__ == "__main__":
    main()

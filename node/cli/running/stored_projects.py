"""The options and project lookup that `comity adopt` and `comity inspect` share."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any, Final

from comity.node.cli.terminal.options import declare_argument, declare_option
from comity.node.cli.terminal.output import print_to_stderr
from comity.protocol.errors import ConfigError

ENTRY_POINT_GROUP: Final = "comity.adoption"

SelectionArgument = Annotated[
    str,
    declare_argument(
        "SELECTION",
        "The assets, in Dagster's asset selection syntax, such as '*', patients, or group:raw."
        " In a plain dbt project, comma-separated names, which may contain * or start with +.",
    ),
]
FileOption = Annotated[
    Path | None,
    declare_option(
        "FILE",
        "File that contains the Dagster definitions. Defaults to the project in the current directory.",
        "--file",
        "-f",
    ),
]
ModuleOption = Annotated[
    str, declare_option("MODULE", "Module that contains the Dagster definitions.", "--module", "-m")
]
DbtOption = Annotated[
    Path | None,
    declare_option("DIR", "Plain dbt project. Defaults to the project in the current directory.", "--dbt"),
]
TargetOption = Annotated[str, declare_option("NAME", "dbt target to use in a plain dbt project.")]
VarsOption = Annotated[str, declare_option("YAML", "dbt variables to use in a plain dbt project.", "--vars")]
PurposeOption = Annotated[
    str,
    declare_option(
        "NAME", "Purpose to use if none is set in the Dagster definitions or the node's settings."
    ),
]


def locate_project(
    file: Path | None, module: str, dbt: Path | None, *, script_advice: str = "", **dbt_options: str
) -> dict[str, Any]:
    """Return the entry point's options for the given project, or for the one in the current directory.

    If there is no project, the error includes `script_advice`, which is for users who only run scripts.
    """
    from comity.node.dev.dbt_project import PROJECT_FILE, find_dbt_project

    options = [f"--{name}={value}" for name, value in dbt_options.items() if value]
    folder = None if file or module else find_dbt_project(dbt)
    if dbt is None and not options:
        try:
            return _locate_dagster_project(file, module, script_advice)
        except ConfigError:
            if folder is None:
                raise
    if folder is None:
        raise ConfigError(
            f"--dbt, --target, and --vars need a directory with a {PROJECT_FILE}, and can't be combined with --file"
            " or --module."
        )
    return {"dbt": str(folder), "dbt_options": options}


def _locate_dagster_project(file: Path | None, module: str, script_advice: str) -> dict[str, Any]:
    from comity.node.dev.project import find_project

    advice = "Specify the project with either --file definitions.py or --module package.definitions."
    if file is not None and module:
        raise ConfigError(advice)
    if file is not None or module:
        return {
            "file": str(file.resolve()) if file is not None else "",
            "module": module,
            "search": [str(Path.cwd())],
        }
    try:
        project = find_project(".")
    except ConfigError as exc:
        raise ConfigError(
            f"The current directory doesn't contain a single Dagster project. {advice}"
            f" For a plain dbt project, use --dbt DIR. {script_advice}".rstrip()
        ) from exc
    return {"file": project.file, "module": project.module, "search": [*project.search, str(Path.cwd())]}


def run_entry_point(name: str, options: Mapping[str, Any]) -> Any:
    """Run a function of the dbt or Dagster integration, and return its report. The project's output goes to stderr.

    The function is loaded through an entry point, because the node must not import Dagster.
    """
    from importlib.metadata import entry_points

    from comity.node.dev.dbt_project import load_dbt_function

    if options.get("dbt"):
        return load_dbt_function(name)(options, print_to_stderr)
    entries = list(entry_points(group=ENTRY_POINT_GROUP, name=name))
    if not entries or find_spec("dagster") is None:
        raise ConfigError(
            "This command requires Dagster, which is not installed. Install the `dagster` extra from the"
            " same source as Comity:",
            command="pip install '/path/to/comity[dagster]'",
        )
    function: Callable[[Mapping[str, Any], Callable[[str], None]], Any] = entries[0].load()
    with contextlib.redirect_stdout(sys.stderr):
        return function(options, print_to_stderr)

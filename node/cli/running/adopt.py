"""The `comity adopt` command, which registers a Dagster project's existing data in the lineage."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE
from comity.node.cli.terminal.formatting import format_count
from comity.node.cli.terminal.options import (
    CommonOptions,
    RunCredentialOption,
    declare_argument,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_table, print_to_stderr
from comity.node.client.problems import format_truncated_list
from comity.node.messages.escaping import escape_inline
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client.version_responses import AdoptionReport

app = create_command_group()

ENTRY_POINT_GROUP: Final = "comity.adoption"
_CONTENT_HASH_LABELS: Final = {True: "with a content hash", False: "without a content hash"}


@register_command(
    app,
    "adopt",
    "comity adopt '*' --file definitions.py",
    "comity adopt patients --module study.definitions --purpose survival_study",
)
def adopt(
    at: CommonOptions,
    select: Annotated[
        str,
        declare_argument(
            "SELECTION",
            "Assets to adopt, in Dagster's asset selection syntax, such as '*', patients, or group:raw.",
        ),
    ],
    file: Annotated[
        Path | None, declare_option("FILE", "File that contains the Dagster definitions.", "--file", "-f")
    ] = None,
    module: Annotated[
        str, declare_option("MODULE", "Module that contains the Dagster definitions.", "--module", "-m")
    ] = "",
    purpose: Annotated[
        str,
        declare_option(
            "NAME", "Purpose to use if none is set in the Dagster definitions or the node's settings."
        ),
    ] = "",
    credential: RunCredentialOption = "",
    wait: Annotated[
        int, declare_number_option(0, 3_600, "Maximum time to wait for the decision.", metavar="SECONDS")
    ] = 60,
) -> None:
    """Register existing data in the lineage so that governed steps can read it.

    Run this command once in a project that already had data before you enabled Comity. It registers the
    project's tables, their partitions, and the external assets that the project reads. The command describes
    their current contents in one signed statement, which the members vote on as they would on a step. No data
    is modified or rematerialized, and data that still matches its record is not adopted again.

    Set DAGSTER_HOME to the same value that your runs use, so that Comity can find the existing partitions.
    """
    if (file is None) == (not module):
        raise ConfigError(
            "Specify the project with either --file definitions.py or --module package.definitions."
        )
    signing = at.load_signing_context()
    signing.require_node_directory()
    options: dict[str, Any] = {
        "home": str(signing.home.path),
        "select": select,
        "file": str(file.resolve()) if file is not None else "",
        "module": module,
        "search": [str(Path.cwd())],
        "purpose": purpose,
        "credential": signing.resolve_record_id(credential, "credential") if credential else "",
        "wait_s": float(wait),
    }
    report = _load_adoption_entry_point()(options, print_to_stderr)
    print_output(report, at.as_json, lambda out: _print_adoption_report(out, report))
    if report["outcome"] in ("defer", "held"):
        raise typer.Exit(DEFERRED)
    if report["outcome"] == "refuse":
        raise typer.Exit(NEGATIVE)


def _load_adoption_entry_point() -> Callable[[dict[str, Any], Callable[[str], None]], AdoptionReport]:
    """Load the Dagster integration's adoption function through an entry point.

    A direct import isn't possible, because the node must not import Dagster.
    """
    from importlib.metadata import entry_points

    entries = list(entry_points(group=ENTRY_POINT_GROUP))
    if not entries or find_spec("dagster") is None:
        raise ConfigError(
            "This command requires Dagster, which is not installed. Install the `dagster` extra from the"
            " same source as Comity:",
            command="pip install '/path/to/comity[dagster]'",
        )
    run_adoption: Callable[[dict[str, Any], Callable[[str], None]], AdoptionReport] = entries[0].load()
    return run_adoption


def _print_adoption_report(out: Console, report: AdoptionReport) -> None:
    rows = [
        (
            escape_inline(row["asset"]),
            row["partitions"],
            "adopted",
            _CONTENT_HASH_LABELS[row["content"] == "bound"],
        )
        for row in report["adopted"]
    ]
    rows += [
        (escape_inline(row["asset"]), row["partitions"], "skipped", row["why"]) for row in report["left_out"]
    ]
    print_table(out, ("asset", "versions", "result", ""), rows, "Nothing was adopted.")
    if report["known"]:
        out.print(f"{format_count(report['known'], 'version')} already had lineage.")
    if derived := report.get("downstream_of_classified"):
        out.print(
            f"Warning: Classified columns are upstream of {format_count(len(derived), 'adopted asset')}"
            f" ({format_truncated_list(derived)})."
            " Adopted columns inherit classes by name and through dbt's SQL or Dagster's column lineage. A column"
            " that Python code or a macro renamed has no class, so an export without an allowlist would include it."
            " Classify any such column in the policy, or materialize these assets again."
        )

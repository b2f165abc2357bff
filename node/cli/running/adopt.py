"""The `comity adopt` command, which registers a project's existing data in the lineage."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from comity.libraries.phrases import format_count
from comity.node.cli.running.stored_projects import (
    DbtOption,
    FileOption,
    ModuleOption,
    PurposeOption,
    SelectionArgument,
    TargetOption,
    VarsOption,
    locate_project,
    run_entry_point,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.errors import DEFERRED, NEGATIVE
from comity.node.cli.terminal.options import (
    CommonOptions,
    RunCredentialOption,
    declare_flag,
    declare_number_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.client.problems import format_truncated_list
from comity.node.messages.escaping import escape_inline

if TYPE_CHECKING:
    from comity.node.client.version_responses import AdoptionReport

app = create_command_group()

_CONTENT_HASH_LABELS: Final = {True: "with a content hash", False: "without a content hash"}


@register_command(
    app,
    "adopt",
    "comity adopt '*' --file definitions.py",
    "comity adopt patients --module study.definitions --purpose survival_study",
)
def adopt(
    at: CommonOptions,
    select: SelectionArgument,
    file: FileOption = None,
    module: ModuleOption = "",
    dbt: DbtOption = None,
    target: TargetOption = "",
    variables: VarsOption = "",
    purpose: PurposeOption = "",
    credential: RunCredentialOption = "",
    wait: Annotated[
        int, declare_number_option(0, 3_600, "Maximum time to wait for the decision.", metavar="SECONDS")
    ] = 60,
    fail_on_skip: Annotated[
        bool,
        declare_flag(
            "--fail-on-skip/--allow-skip",
            "Whether to exit with 1 if a governed asset's data can't be adopted, as when it violates the policy.",
        ),
    ] = True,
) -> None:
    """Register existing data in the lineage so that governed steps can read it.

    Run this command once in a project that already had data before you enabled Comity. It registers the
    project's tables, their partitions, and the external assets that the project reads. The command describes
    their current contents in one signed statement, which the members vote on as they would on a step. The rows
    are checked against the permit, and an asset whose rows don't prove compliance is skipped. No data is
    modified or rematerialized, and data that still matches its record is not adopted again.

    Under Dagster, set DAGSTER_HOME to the same value
    that your runs use, so that Comity can find the existing partitions.
    """
    project = locate_project(file, module, dbt, target=target, vars=variables)
    signing = at.load_signing_context()
    signing.require_node_directory()
    options: dict[str, Any] = {
        "home": str(signing.home.path),
        "select": select,
        **project,
        "purpose": purpose,
        "credential": signing.resolve_record_id(credential, "credential") if credential else "",
        "wait_s": float(wait),
    }
    report: AdoptionReport = run_entry_point("run", options)
    print_output(
        report, at.as_json, lambda out: _print_adoption_report(out, report, fail_on_skip=fail_on_skip)
    )
    if report["outcome"] in ("defer", "held"):
        raise typer.Exit(DEFERRED)
    if report["outcome"] == "refuse" or (fail_on_skip and report.get("not_adoptable")):
        raise typer.Exit(NEGATIVE)


def _print_adoption_report(out: Console, report: AdoptionReport, *, fail_on_skip: bool) -> None:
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
            " gets no class if Python code renamed it, if values were copied into it by hand, or if a macro renamed it"
            " in a model that Comity has never traced, so an export could include it. Only dbt tables are searched"
            " for such copies, and only for unchanged personal values. Classify any other such column in the policy,"
            " or materialize these assets again."
        )
    failed = report.get("not_adoptable")
    if failed and fail_on_skip and report["outcome"] not in ("defer", "held", "refuse"):
        out.print(
            f"The data of {format_truncated_list(failed)} could not be adopted, and may violate the policy. Follow the"
            " advice in the table, or to exit with status 0 anyway, run the command again with `--allow-skip`."
        )

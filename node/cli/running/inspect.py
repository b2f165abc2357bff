"""The `comity inspect` command, which compares a project's stored data with its records and the policy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

import typer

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
from comity.node.cli.terminal.errors import NEGATIVE
from comity.node.cli.terminal.options import CommonOptions, declare_flag
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import (
    FAILED_INSPECTIONS,
    UNFINISHED_BUILD_REASON,
    get_inspection_label,
)
from comity.node.messages.escaping import escape_inline, quote_for_shell

if TYPE_CHECKING:
    from comity.node.client.version_responses import InspectedAsset, InspectionReport

app = create_command_group()

_SCRIPT_ADVICE: Final = (
    "This command can't inspect data that a script writes with `comity.step`, because only the script knows where the"
    " data is stored. Run the script again instead, which writes and records a new version under the current policy."
    " If its step is blocked, check or delete any earlier file yourself."
)


@register_command(
    app, "inspect", "comity inspect '*'", "comity inspect partner_export --file definitions.py --json"
)
def inspect(
    at: CommonOptions,
    select: SelectionArgument,
    file: FileOption = None,
    module: ModuleOption = "",
    dbt: DbtOption = None,
    target: TargetOption = "",
    variables: VarsOption = "",
    purpose: PurposeOption = "",
    fail_on_unrecorded: Annotated[
        bool,
        declare_flag(
            "--fail-on-unrecorded/--allow-unrecorded",
            "Whether to exit with 1 if a dbt export's schema has an unrecorded table or view with personal columns.",
        ),
    ] = True,
) -> None:
    """Check that stored data still matches its records and complies with the current policy.

    Each asset gets one of five results: it matches its record, its columns match (the content was not compared),
    it changed without a record, it violates the current policy, or it could not be read. The command exits with 1
    for the last three. No data is modified, and nothing is signed. After the command has found a change, steps that
    compare no content hash can't read that asset until you rebuild or adopt it.

    Under Dagster, set DAGSTER_HOME to the same value
    that your runs use. The command also works on a worker, for the assets that
    the worker's token covers.
    """
    from comity.node.client.connections import read_worker_access

    project = locate_project(file, module, dbt, script_advice=_SCRIPT_ADVICE, target=target, vars=variables)
    is_worker = at.home is None and read_worker_access() is not None
    home = "" if is_worker else str(at.load_signing_context().home.path)
    report: InspectionReport = run_entry_point(
        "inspect", {**project, "home": home, "select": select, "purpose": purpose}
    )
    given = {
        "file": file,
        "module": module,
        "dbt": dbt,
        "target": target,
        "vars": variables,
        "purpose": purpose,
    }
    options = "".join(f" --{name} {quote_for_shell(str(value))}" for name, value in given.items() if value)
    rebuild = "materialize it again"
    if project.get("dbt"):
        rebuild = "rebuild it with `comity dbt build` (and `--full-refresh` if it is incremental)"
    print_output(report, at.as_json, lambda out: _print_inspection_report(out, report, options, rebuild))
    has_failed = any(entry["status"] in FAILED_INSPECTIONS for entry in report["assets"])
    if has_failed or (fail_on_unrecorded and report["unrecorded_tables"]):
        raise typer.Exit(NEGATIVE)


def _format_details(entry: InspectedAsset) -> str:
    unchecked = f"Not checked: {'; '.join(entry['unchecked'])}." if entry["unchecked"] else ""
    return escape_inline(f"{entry['reason']} {unchecked}".strip())


def _print_inspection_report(out: Console, report: InspectionReport, options: str, rebuild: str) -> None:
    rows = [
        (
            escape_inline(entry["asset"]),
            entry["partitions"],
            get_inspection_label(entry["status"], entry["reason"])
            + ("" if entry["current_status"] else " (leftover)"),
            _format_details(entry),
        )
        for entry in report["assets"]
    ]
    rows += [(escape_inline(entry["asset"]), 0, "skipped", entry["why"]) for entry in report["left_out"]]
    print_table(out, ("asset", "versions", "result", ""), rows, "Nothing was inspected.")
    for table in report["unrecorded_tables"]:
        out.print(
            escape_inline(
                f"{table['table']} is in an export's schema, has no record, and has classified columns"
                f" ({format_truncated_list(table['columns'])}). Rebuild it if it is an export. Otherwise, drop it,"
                " or move it to a private schema. If the export's readers can't read it, pass `--allow-unrecorded`."
            )
        )
    for entry in report["assets"]:
        for name in entry["leftover_tables"]:
            out.print(
                escape_inline(
                    f"Warning: This project no longer builds {name}, but its readers may still have access."
                    " Drop it, unless another project or job builds it."
                )
            )
    statuses = {entry["current_status"] for entry in report["assets"]}
    if "violates" in statuses:
        out.print(
            f"If an asset's own data violates the policy, {rebuild}. Check who has read the data since."
        )
    if "unreadable" in statuses:
        out.print(f"If an asset's data is missing or damaged, restore it, or {rebuild}.")
    reasons = {
        entry["asset"]: entry["reason"] for entry in report["assets"] if entry["current_status"] == "changed"
    }
    changed = [asset for asset, reason in reasons.items() if UNFINISHED_BUILD_REASON not in reason]
    if len(changed) < len(reasons):
        out.print(f"If an asset changed after an unfinished build, {rebuild}. It can't be adopted.")
    if changed:
        out.print(
            f"If an asset has changed, {rebuild}. If the change was intended, end any audit mode and record it with:"
        )
        out.print(f"  comity adopt {quote_for_shell(','.join(changed))}{options}")

"""The `comity withheld` command, which lists the rows that a policy removed from this organization's tables."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Final

from comity.libraries.phrases import format_count, format_first_items
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time_to_minute
from comity.node.cli.terminal.options import CommonOptions, declare_argument
from comity.node.cli.terminal.output import Console, print_output, print_table, print_warnings
from comity.protocol.serialization.identifiers import get_member_id
from comity.protocol.serialization.name_escaping import parse_asset_partition, qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.client.version_responses import WithheldRows

VALUES_SHOWN_MAX: Final = 10

app = create_command_group()


@register_command(app, "withheld", "comity withheld", "comity withheld monthly --json", per_coalition=True)
def withheld(
    at: CommonOptions,
    asset: Annotated[
        str, declare_argument("ASSET[@PARTITION]", "Only show this asset, or one partition of it.")
    ] = "",
) -> None:
    """List the rows that row filters removed from your organization's tables.

    Information about removed rows is stored only on the node that wrote the table, and partners cannot
    request it. The node retains the filtered values for 30 days, which you can change with the
    `withheld_days` setting. After that, it retains only the number of removed rows.

    For dbt models and SQL queries, the node records the number of removed rows but not their values. Rows
    that a step or command removes in its own code are not listed.
    """
    from comity.node.signing.known_names import load_known_names

    signing = at.load_signing_context()
    client = signing.create_operator_client()
    member = signing.read_config().member
    name, partition = parse_asset_partition(asset)
    asset_id = qualify_asset_pattern(name, member=member) if name else ""
    page = client.list_withheld_rows(name)
    rows = page["withheld"]
    while page["next"]:
        page = client.list_withheld_rows(name, page["next"])
        rows += page["withheld"]
    if partition is not None:
        rows = [row for row in rows if row["partition"] == partition]
    is_partner_asset = bool(asset_id) and get_member_id(asset_id) != member
    empty_message = f"No row filter has removed any rows from {asset or f'the tables of {member}'}."
    if is_partner_asset:
        empty_message = f"Only the organization that writes {name} can see which rows were removed from it."
    if asset_id and not rows and (known := load_known_names(signing)) is not None:
        print_warnings(known.list_asset_warnings((asset_id,)), strict=False)

    def print_result(out: Console) -> None:
        print_table(
            out,
            ("ASSET", "TIME", "OBLIGATION", "COLUMN", "ROWS", "VALUES"),
            (
                (
                    row["asset"] + (f"@{row['partition']}" if row["partition"] else ""),
                    format_time_to_minute(row["at"]),
                    row["obligation"],
                    row["column"],
                    row["rows"],
                    _format_withheld_values(row),
                )
                for row in rows
            ),
            empty_message,
        )
        if not rows and not is_partner_asset:
            out.print("Rows that a `comity exec` command removes in its own code are not recorded.")
        if any(row["values"] for row in rows):
            days = format_count(page["days"], "day")
            out.print(
                f"Values are retained for {days}. After that, only the row count is kept. Use --json to see"
                " all values."
            )
        elif rows:
            out.print(
                "No values are available. Old values expire, and only row counts are recorded for filters"
                " that run in a database engine or that use a list or a flag."
            )

    print_output({"days": page["days"], "withheld": rows}, at.as_json, print_result)


def _format_withheld_values(rows: WithheldRows) -> str:
    return format_first_items(rows["values"], VALUES_SHOWN_MAX) or "-"

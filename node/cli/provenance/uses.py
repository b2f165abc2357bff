"""The `comity uses` command, which shows who has used an asset, for what purpose, and what was derived from it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, Annotated, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import (
    format_asset_partition,
    format_time,
    format_time_to_minute,
    shorten_asset_name,
)
from comity.node.cli.terminal.options import CommonOptions, declare_argument, declare_flag, declare_option
from comity.node.cli.terminal.output import Console, print_output, print_table
from comity.node.cli.terminal.progress import show_progress
from comity.node.cli.terminal.time_options import parse_time_option
from comity.node.client.problems import format_truncated_list
from comity.protocol.limits import INT_MAX

if TYPE_CHECKING:
    from comity.node.client.version_responses import AssetUse, AssetUses, DerivedAssetsResponse, PartnerCopy

RECIPIENT_LABELS: Final = {"*": "every member"}
_KEY_ROLE_LABELS: Final = {
    "permit": "under a permit",
    "write": "to write the data",
    "check": "to run a check",
    "look": "to view the data",
}
_BASIS_LABELS: Final = {"observed": "observed", "stated": "stated by a partner"}
_USE_HEADERS: Final = ("WHO", "PURPOSE", "OUTPUT", "STEPS", "LAST USED", "BASIS")
_READ_PROGRESS_LABEL: Final = "reading records"

app = create_command_group()


@register_command(
    app,
    "uses",
    "comity uses patients --since 2026-01-31",
    "comity uses clinic.example/partner_export --json",
    "comity uses patients --downstream",
    per_coalition=True,
)
def uses(
    at: CommonOptions,
    name: Annotated[
        str,
        declare_argument(
            "ASSET", "An asset, optionally with a partition (such as orders@2026-12-01), or a version ID."
        ),
    ],
    since: Annotated[
        str, declare_option("TIME", "Only include uses at or after this UTC time, such as 2026-01-31.")
    ] = "",
    before: Annotated[str, declare_option("TIME", "Only include uses before this UTC time.")] = "",
    made: Annotated[
        bool,
        declare_flag(
            "--downstream",
            "Instead of uses, list the assets derived directly or indirectly from this asset, and show"
            " which are out of date.",
        ),
    ] = False,
) -> None:
    """Show who has used, received, or viewed an asset, and who was given its keys.

    Uses are grouped by requester (a person, agent, or automated job), by the downstream asset that the step
    writes, and by purpose. Your own steps count from when they start. A partner's step is listed as soon as it
    may have been permitted, and is marked "not known to have started" until your node has a record that it did.

    In addition to the steps that used the asset, the output lists partners' uses of tables that were derived from it,
    the copies and tables that partners received or forwarded, the deliveries of `comity export`, the approvers who
    viewed the rows, and the recipients of decryption keys. Each use, copy, and delivery shows its basis: Comity
    observed it, or a partner stated it. Deliveries are grouped by recipient, and each unconfirmed upload is listed
    with its destination, because the file may have been sent.

    The output is based only on the local node's records, and ends with a list of the kinds of use that those
    records cannot show. Ungoverned steps, steps in audit mode, and reads that bypass Comity are not recorded.
    """
    begin = parse_time_option("--since", since)
    end = parse_time_option("--before", before) or INT_MAX
    signing = at.load_signing_context()
    reader = signing.create_reader_client()
    own_member = signing.read_config().member
    if made:
        with show_progress(_READ_PROGRESS_LABEL, as_json=at.as_json):
            descendants = reader.list_derived_assets(name, begin, end)
        print_output(
            descendants, at.as_json, lambda out: _print_downstream_assets(out, descendants, own_member)
        )
        return
    with show_progress(_READ_PROGRESS_LABEL, as_json=at.as_json):
        response = reader.list_asset_uses(name, begin, end)
    print_output(response, at.as_json, lambda out: _print_uses(out, response, own_member))


def _print_uses(out: Console, uses: AssetUses, own_member: str) -> None:
    slot = format_asset_partition(uses["asset"], uses["partition"])
    rows = (_format_use_row(use, own_member) for use in uses["uses"])
    if uses["uses"] or not (uses["deliveries"] or uses["unconfirmed_deliveries"]):
        print_table(out, _USE_HEADERS, rows, f"This node has no recorded uses of {slot}.")
    if uses["uses_more"]:
        out.print(
            f"{uses['uses_more']} more uses are not shown. Narrow the time range with --since and --before."
        )
    if any(use["without_result"] > use["unconfirmed"] for use in uses["uses"]):
        out.print(
            '"Without a result" means that one of your steps wrote nothing, or that this node has not'
            " received a partner's result."
        )
    _print_derived_uses(out, uses, own_member)
    _print_partner_copies(out, uses, own_member)
    for delivery in uses["onward"]:
        out.print(
            f"{delivery['member']} forwarded derived data to {RECIPIENT_LABELS.get(delivery['to'], delivery['to'])}:"
            f" {format_count(delivery['versions'], 'version')} of"
            f" {format_asset_partition(delivery['asset'], '')}, most recently"
            f" at {format_time(delivery['last'])}{_format_basis(delivery)}."
        )
    _print_deliveries(out, uses)
    for view in uses["looks"]:
        who = _format_subject(view["who"], own_member)
        viewed_slot = format_asset_partition(uses["asset"], view["partition"])
        out.print(
            f"{who} viewed the rows at {format_time(view['at'])}: {viewed_slot}, generation {view['generation']}."
        )
    if uses["looks_more"]:
        out.print(f"{uses['looks_more']} older views are not shown.")
    for recipient in uses["keys"]:
        who = _format_subject(recipient["who"], own_member) + (
            f" (worker {recipient['worker']})" if recipient["worker"] else ""
        )
        out.print(
            f"{who} was given the keys for {format_count(recipient['versions'], 'version')}"
            f" {_KEY_ROLE_LABELS[recipient['role']]}, most recently at {format_time(recipient['last'])}."
        )
    _print_coverage_gaps(out, uses["unknown"])


def _print_deliveries(out: Console, uses: AssetUses) -> None:
    for delivery in uses["deliveries"]:
        file = f", as {delivery['to']}" if delivery["to"] else ""
        if delivery["name_in_zip"]:
            file = f", as {delivery['name_in_zip']} in {delivery['to']}"
        if delivery["key_fingerprint"]:
            file += f", encrypted to the OpenPGP key {delivery['key_fingerprint']}"
        out.print(
            f"Delivered {format_count(delivery['versions'], 'version')} to"
            f" {delivery['recipient'] or 'an unknown destination'}, most recently at"
            f" {format_time(delivery['last'])}{file}{_format_basis(delivery)}."
        )
    if uses["deliveries_more"]:
        out.print(f"{uses['deliveries_more']} older recipients are not shown.")
    for upload in uses["unconfirmed_deliveries"]:
        out.print(
            f"Possibly sent to {upload['recipient']} at {format_time(upload['at'])}, as {upload['to']}."
            " The upload was not confirmed."
        )
    if uses["unconfirmed_deliveries_more"]:
        out.print(f"{uses['unconfirmed_deliveries_more']} older unconfirmed uploads are not shown.")


def _print_derived_uses(out: Console, uses: AssetUses, own_member: str) -> None:
    if uses["derived_uses"]:
        out.print("Partners' uses of derived tables:")
        rows = (
            (shorten_asset_name(use["source"], own_member), *_format_use_row(use, own_member))
            for use in uses["derived_uses"]
        )
        print_table(out, ("TABLE", *_USE_HEADERS), rows, "")
    if uses["derived_uses_more"]:
        out.print(f"{uses['derived_uses_more']} older uses of derived tables are not shown.")
    if any(use["member"] == own_member for use in uses["uses"]):
        out.print(
            "Your own steps that read only derived tables are not listed. To see their outputs, add --downstream."
        )


def _format_basis(row: Mapping[str, object]) -> str:
    """Format a row's basis as a suffix."""
    label = _BASIS_LABELS.get(str(row["basis"]))
    return f" ({label})" if label else ""


def _format_subject(subject: str, own_member: str) -> str:
    return shorten_asset_name(subject.removeprefix("spiffe://"), own_member)


def _format_use_row(use: AssetUse, own_member: str) -> tuple[str, ...]:
    who = _format_subject(use["who"], own_member) or f"someone at {use['member']}"
    kind = f" ({use['kind']})" if use["kind"] else ""
    unconfirmed = use["unconfirmed"]
    counts = {
        "without a result": use["without_result"] - unconfirmed,
        "not known to have started": unconfirmed,
    }
    steps = ", ".join([str(use["steps"]), *(f"{count} {label}" for label, count in counts.items() if count)])
    return (
        who + kind,
        use["purpose"] or "-",
        shorten_asset_name(use["asset"], own_member),
        steps,
        format_time_to_minute(use["last"]),
        use["basis"],
    )


def _print_partner_copies(out: Console, uses: AssetUses, own_member: str) -> None:
    """Print how many versions of an asset each partner received, and the most recent of those versions."""
    copies: defaultdict[tuple[str, bool, bool], list[PartnerCopy]] = defaultdict(list)
    for copy in uses["copies"]:
        copies[copy["to"], copy["fetched"], copy["sealed"]].append(copy)
    for (member, fetched, sealed), received in copies.items():
        last, versions = received[0], format_count(len(received), "version")
        slot = format_asset_partition(uses["asset"], last["partition"])
        approvers = ", ".join(_format_subject(name, own_member) for name in last["approved_by"])
        state = "encrypted " if sealed else ""
        verb = f"was sent the {state}tables" if fetched else f"received {state}copies"
        out.print(
            f"{RECIPIENT_LABELS.get(member, member)} {verb} of {versions},"
            f" most recently at {format_time(last['at'])}: {slot},"
            f" generation {last['generation']}{f', approved by {approvers}' if approvers else ''}"
            f"{_format_basis(last)}."
        )
    if uses["copies_more"]:
        out.print(f"{uses['copies_more']} older copies are not shown.")


def _print_downstream_assets(out: Console, descendants: DerivedAssetsResponse, own_member: str) -> None:

    print_table(
        out,
        ("ASSET", "INPUTS", "VERSIONS", "LAST WRITTEN", "COPIED TO"),
        (
            (
                shorten_asset_name(row["asset"], own_member),
                format_truncated_list([shorten_asset_name(name, own_member) for name in row["inputs"]]),
                row["versions"],
                format_time_to_minute(row["last"]),
                ", ".join(RECIPIENT_LABELS.get(member, member) for member in row["copied_to"]) or "-",
            )
            for row in descendants["made"]
        ),
        "This node has no record of assets derived from"
        f" {format_asset_partition(descendants['asset'], descendants['partition'])}.",
    )
    if out_of_date := descendants["out_of_date"]:
        out.print("")
        print_table(
            out,
            ("OUT OF DATE", "VERSIONS", "HELD BY", "COPIES DELETED", "WRITER'S FILES DELETED"),
            (
                (
                    shorten_asset_name(row["asset"], own_member),
                    row["versions"],
                    ", ".join(RECIPIENT_LABELS.get(member, member) for member in row["had"]),
                    f"{row['copies_deleted']} of {'' if row['member'] == own_member else 'at least '}{row['copied']}"
                    if row["copied"]
                    else ("-" if row["member"] == own_member else "none known"),
                    f"{row['deleted']} of {row['versions']}"
                    + (f", according to {row['member']}" if row["deleted"] else ""),
                )
                for row in out_of_date
            ),
            "",
        )
    _print_coverage_gaps(out, descendants["unknown"])


def _print_coverage_gaps(out: Console, messages: list[str]) -> None:
    if messages:
        out.print("Not covered by this node's records:", *(f"  {message}" for message in messages))

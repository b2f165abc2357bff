"""The `comity lineage` commands: `show`, `export`, and `link`.

They print an asset's upstream versions, export them as a bundle or in a third-party format, and link versions to their
lineage in an old coalition.
"""

from __future__ import annotations

from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import (
    format_asset_partition,
    format_reason,
    format_time,
    format_time_to_minute,
    shorten_id,
)
from comity.node.cli.terminal.listing import build_list_filter, print_list_footer
from comity.node.cli.terminal.options import (
    CommonOptions,
    ForceOption,
    ListOptions,
    SigningOptions,
    VersionArgument,
    VersionPartitionOption,
    declare_argument,
    declare_option,
    require_unused_path,
)
from comity.node.cli.terminal.output import Console, print_output, print_table, print_warnings, show_lines
from comity.node.cli.terminal.progress import show_progress
from comity.node.messages.escaping import quote_for_shell, quote_if_needed
from comity.node.messages.stored_data import iter_warning_messages
from comity.node.messages.version_states import (
    describe_generation_jump,
    format_version_state,
)
from comity.node.messages.vouchers import describe_voucher
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client.version_responses import Lineage, LineageVersion, PartitionList
    from comity.node.signing.context import SigningContext
    from comity.protocol.exchange.bundle import Bundle

_FETCH_PROGRESS_LABEL: Final = "collecting records from this node and other members"

DETAILED_VERSIONS_MAX: Final = 200
"""The maximum number of versions that are shown in detail, nearest to the target first. This is about 1,000 lines."""
INDENT_DEPTH_MAX: Final = 12
"""The maximum indentation depth. For versions further upstream, the number of steps is printed instead."""
PROBLEM_VERSIONS_MAX: Final = 20
"""The maximum number of distant upstream versions whose problems are printed."""


app = create_command_group("lineage", "Show an asset's lineage, or export it as a verifiable bundle.")
SKIPPED_VERSIONS_MAX: Final = 20
"""The maximum number of versions that the text output lists as having no in-toto statement. `--json` lists all of them.
"""


class ExportFormat(StrEnum):
    BUNDLE = "bundle"
    DSSE = "dsse"
    IN_TOTO = "in-toto"
    PROV = "prov"


@register_command(
    app,
    "show",
    "comity lineage show released",
    "comity lineage show clinic.example/partner_export",
    option_help={
        "outcome": (
            "Only show versions with this status: `promoted` (successfully committed), `quarantined`, or"
            " `rolled_back`. You can also filter by the outcome of the step's decision: `execute` or"
            " `restrict`."
        ),
    },
    has_details=True,
)
def show_lineage(at: ListOptions, name: VersionArgument, partition: VersionPartitionOption = None) -> None:
    """Show the upstream versions of an asset, with their writers and permits.

    The command shows the 200 closest upstream versions, and only counts the rest for each asset. If the asset
    has several partitions and you don't specify one, the command lists the partitions instead. If you use a
    filter such as --asset or --limit, the command lists the matching versions in a table, newest first.
    """
    from comity.node.client.list_filters import ListFilter, ListPage

    selection = build_list_filter(at)
    with show_progress(_FETCH_PROGRESS_LABEL, as_json=at.as_json):
        response = at.load_signing_context().create_reader_client().get_lineage(name, partition, selection)
    if "target" not in response:
        if selection != ListFilter():
            print_warnings(
                [
                    (
                        "Filters were ignored, and all partitions are listed. To filter versions, select a"
                        " partition with --partition KEY."
                    )
                ],
                strict=False,
            )
        print_output(response, at.as_json, lambda out: _print_partitions(out, response))
    elif selection == ListFilter():
        print_output(response, at.as_json, lambda out: print_lineage(out, response))
    else:
        print_output(response, at.as_json, lambda out: _print_matching_versions(out, response))
        print_warnings([*iter_warning_messages(response)], strict=False)
        print_list_footer(ListPage(response["actuations"], response["next"], response["left_out"]), at)


def _print_matching_versions(out: Console, lineage: Lineage) -> None:
    print_table(
        out,
        ("CREATED", "ASSET", "PARTITION", "OUTCOME", "STATE", "BY", "RECORD"),
        (
            (
                format_time_to_minute(row["made_at"]) + (" (adopted)" if row.get("adopted") else ""),
                row["asset"],
                quote_if_needed(row["partition"]) if row["partition"] else "-",
                row.get("mode", "-"),
                row["state"],
                row.get("requester", row["member"]),
                shorten_id(row["actuation"]),
            )
            for row in lineage["actuations"]
        ),
        "No matching versions.",
    )


def _print_partitions(out: Console, listing: PartitionList) -> None:
    out.print(
        f"{listing['asset']} has {len(listing['partitions'])} partitions on this node. To show one, use"
        " --partition KEY."
    )
    print_table(
        out,
        ("PARTITION", "GENERATION", "CREATED", "RECORD"),
        (
            (
                quote_if_needed(row["partition"]),
                row["generation"],
                format_time_to_minute(row["made_at"]),
                shorten_id(row["actuation"]),
            )
            for row in listing["partitions"]
        ),
        "",
    )
    for line in describe_generation_jump(*(row["generation"] for row in listing["partitions"])):
        out.print(line)


def print_lineage(out: Console, lineage: Lineage) -> None:
    """Print a lineage as a tree, with each version above its inputs.

    Versions that are far upstream are only counted.
    """
    by_id = {row["actuation"]: row for row in lineage["actuations"]}
    # The node lists the nearest versions first.
    near = lineage["actuations"][:DETAILED_VERSIONS_MAX]
    far = lineage["actuations"][DETAILED_VERSIONS_MAX:]
    stack = [(lineage["target"], 0)]
    printed_ids: set[str] = set()
    near_ids = {row["actuation"] for row in near} | set(lineage["missing"])
    while stack:
        record_id, depth = stack.pop()
        indent = "  " * min(depth, INDENT_DEPTH_MAX) + (
            f"{depth} steps upstream: " if depth > INDENT_DEPTH_MAX else ""
        )
        version = by_id.get(record_id)
        if version is None:
            out.print(f"{indent}{shorten_id(record_id)}  not stored on this node")
            continue
        repeat_note = " (see above)" if record_id in printed_ids else ""
        slot = format_asset_partition(version["asset"], version["partition"])
        coalition_note = f"  in {version['coalition']}" if "coalition" in version else ""
        out.print(f"{indent}{slot}  {shorten_id(record_id)}{coalition_note}{repeat_note}")
        if repeat_note:
            continue
        printed_ids.add(record_id)
        indent = "  " * min(depth, INDENT_DEPTH_MAX)
        _print_version_details(out, version, indent)
        for message in iter_warning_messages(lineage) if not depth else ():
            out.print(f"  warning: {message}")
        inputs = [input_id for input_id in version["inputs"] if input_id in near_ids]
        if distant := len(version["inputs"]) - len(inputs):
            out.print(f"{indent}  also derived from {format_count(distant, 'version')} further upstream")
        for crossing in version.get("crossings", ()):
            inputs += [input_id for input_id in crossing["actuations"] if input_id in near_ids]
        stack.extend((input_id, depth + 1) for input_id in reversed(inputs))
    if far:
        _print_distant_versions(out, far, len(near))
    if lineage["missing"]:
        out.print(
            f"{format_count(len(lineage['missing']), 'upstream version')} could not be found on this node or any"
            " reachable member."
        )
    if lineage["left_out"]:
        out.print(f"Not shown: {format_count(lineage['left_out'], 'version')} further upstream.")
    for line in describe_generation_jump(*(row["generation"] for row in near[:1])):
        out.print(line)


def _print_version_details(out: Console, version: LineageVersion, indent: str) -> None:
    """Print how a version was created, along with its permit, restrictions, and owners."""
    from comity.node.messages.pooled import PADDED_CONTENT_DESCRIPTIONS
    from comity.protocol.bodies.engine_media_types import format_disallowed_columns, format_withheld_columns
    from comity.protocol.decision_inputs.masked_columns import OLDER_ROWS_SUFFIX

    state = version.get("governance", {})
    sizes = [
        format_count(count, noun)
        for count, noun in ((version["rows"], "row"), (version["size"], "byte"))
        if count
    ]
    # For a table in a database or Spark, the recorded size is that of its list of hashes, so show only the rows.
    sizes = [format_count(version["rows"], "row")] if "enforcement" in version else sizes
    if kind := PADDED_CONTENT_DESCRIPTIONS.get(version["media_type"]):
        sizes = [f"{kind} (rows and size are not recorded)"]
    content = ", ".join([*sizes, f"digest {shorten_id(version['digest'])}"]) if sizes else "no content"
    verb = "adopted" if version.get("adopted") else "written"
    out.print(
        f"{indent}  {verb} {format_time(version['made_at'])} by {version.get('requester', version['member'])}:"
        f" {content if version['bound'] else 'no content hash'}"
    )
    if workload := version.get("workload"):
        out.print(f"{indent}  {workload['message']}")
    if version.get("adopted") and "foreign" not in version:
        out.print(f"{indent}  Comity did not observe how the data was written, so its origin is unknown")
    voters = ", ".join(version.get("voters", [])) or "unknown"
    # If the writer decided alone and owns all of the data, the voters and owners add nothing.
    is_brief = out.is_brief and version.get("voters") == state.get("owners") == [version["member"]]
    votes = "" if is_brief else f", voted on by {voters}"
    out.print(f"{indent}  {version.get('mode', 'permitted')}: permit {shorten_id(version['permit'])}{votes}")
    for message in filter(None, (version.get("seen"), format_disallowed_columns(version))):
        out.print(f"{indent}    {message}")
    if withheld := format_withheld_columns(
        version.get("columns_withheld", ()), version.get("columns_unnamed", 0)
    ):
        # Only a record that counts the step's columns shows that the table actually contained the withheld columns.
        label = "withheld columns" if "columns_unnamed" in version else "columns not allowed by the permit"
        out.print(f"{indent}    {label}: {withheld}")
    if version.get("mode") == "restrict" and not version["columns"]:
        out.print(f"{indent}    Comity did not observe the columns of this version")
    if version["media_type"].endswith(OLDER_ROWS_SUFFIX):
        out.print(f"{indent}    may contain rows from earlier runs that were not derived from these inputs")
    for obligation in version.get("obligations", ()):
        out.print(f"{indent}    obligation: {format_reason(obligation)}")
    owners = "" if is_brief else f"owners {', '.join(state.get('owners', []))}; tier {state.get('tier')}; "
    out.print(f"{indent}  {owners}purpose {state.get('purpose')}")
    for message in dict.fromkeys(map(describe_voucher, version.get("vouched", ()))):
        out.print(f"{indent}  {message}")
    vouchers = [row for row in version.get("vouched", ()) if row["asset"] == version["asset"]]
    vouched = {origin for row in vouchers for origin in row["origins"]}
    for crossing in (
        c for c in version.get("crossings", ()) if not c["actuations"] and c["origin"] not in vouched
    ):
        out.print(
            f"{indent}  derived from internal data, according to {version['member']} (unconfirmed): owners"
            f" {', '.join(crossing['owners'])}; classes {', '.join(crossing['data_classes']) or 'none'}"
        )
    if old := version.get("foreign"):
        out.print(
            f"{indent}  same content as {shorten_id(old['actuation'])} in coalition {shorten_id(old['coalition'])}"
        )
    _print_version_problems(out, version, f"{indent}  ")


def _print_version_problems(out: Console, version: LineageVersion, indent: str) -> None:
    if version["against"]:
        out.print(
            f"{indent}{format_version_state(version['state'])}: must not be used ({', '.join(version['against'])})"
        )
    for mark in version.get("marks", ()):
        out.print(f"{indent}tainted: {mark['message']}")


def _print_distant_versions(out: Console, distant_versions: list[LineageVersion], shown_count: int) -> None:
    """Print the number of distant upstream versions for each asset, and list any that are invalidated or tainted."""
    out.print(
        f"Showing the nearest {shown_count} versions. To list the {len(distant_versions)} further upstream,"
        " use --limit. Counts"
        " by asset:"
    )
    by_asset: dict[str, list[int]] = {}
    for version in distant_versions:
        by_asset.setdefault(version["asset"], []).append(version["made_at"])
    for asset, times in sorted(by_asset.items()):
        out.print(f"  {asset}: {len(times)}, written {format_time(min(times))} to {format_time(max(times))}")
    problem_versions = [row for row in distant_versions if row["against"] or row.get("marks")]
    for version in problem_versions[:PROBLEM_VERSIONS_MAX]:
        out.print(f"  {version['asset']}  {shorten_id(version['actuation'])}")
        _print_version_problems(out, version, "    ")
    if len(problem_versions) > PROBLEM_VERSIONS_MAX:
        out.print(
            f"  {len(problem_versions) - PROBLEM_VERSIONS_MAX} more versions are invalidated or tainted."
        )


@register_command(
    app,
    "export",
    "comity lineage export survival --out survival.bundle",
    "comity lineage export orders_by_day --partition 2026-01-02 --out orders.bundle",
    "comity lineage export DECISION --out d.bundle",
    "comity lineage export survival --format in-toto --out survival.intoto.jsonl",
    has_details=True,
)
def export(
    at: CommonOptions,
    name: Annotated[
        str,
        declare_argument(
            "ASSET",
            "An asset name, or the ID of a signed record to export. The record can be a materialization"
            " record, a permit, a refusal, or proof that a member broke the protocol.",
        ),
    ],
    out: Annotated[Path, declare_option("FILE", "File to write the export to.", "--out")],
    partition: VersionPartitionOption = None,
    force: ForceOption = False,
    form: Annotated[
        ExportFormat,
        declare_option(
            "FORMAT",
            "Output format. Use `bundle` for `comity verify`. The other formats are for third-party tools.",
            "--format",
        ),
    ] = ExportFormat.BUNDLE,
) -> None:
    """Export a bundle that anyone can use to verify an asset's lineage offline.

    The bundle contains every record that the asset depends on, and nothing else. The node fetches any missing
    records from partners. Send the bundle and the printed fingerprint through separate channels. If the
    asset has several partitions, specify one.

    A bundle proves how a version was created. It does not show whether the version later became invalidated,
    tainted, or outdated. To check that, use `comity why` or an audit report.

    To export the lineage for a third-party tool, use --format. The `dsse` format wraps each signed record in
    a JSON envelope. The `in-toto` format contains SLSA provenance statements, signed with the node's key, for
    the files that your organization wrote. The `prov` format is a W3C PROV graph in JSON-LD.
    """
    from comity.attestation.bundles.roots import build_roots, compute_roots_fingerprint
    from comity.node.node_dir.private_files import WORLD_READABLE, write_file
    from comity.protocol.exchange.bundle import decode_bundle, list_requested_targets

    require_unused_path(out, force=force)
    signing = at.load_signing_context()
    if form is ExportFormat.IN_TOTO:
        # This format is signed with the node's key.
        signing.require_node_directory()
    with show_progress(_FETCH_PROGRESS_LABEL, as_json=at.as_json):
        data = signing.create_reader_client().export_bundle(name, partition, workloads=True)
    bundle = decode_bundle(data)
    _warn_about_stored_data(signing, name, partition)
    if form is not ExportFormat.BUNDLE:
        _export_in_format(form, bundle, signing, out, force=force, as_json=at.as_json)
        return
    write_file(out, data, mode=WORLD_READABLE, replace=force)
    value = {
        "file": str(out),
        "bytes": len(data),
        "targets": [target.hex() for target in list_requested_targets(bundle)],
        "target": _describe_bundle_target(bundle),
        "coalition": bundle.coalition.hex(),
        "records": len(bundle.records),
        "epochs": len(bundle.epochs),
    }

    def print_result(console: Console) -> None:
        epoch = len(bundle.epochs) - 1
        console.print(
            f"Wrote {out} for {value['target']}: {format_count(len(bundle.records), 'record')}, {len(data)} bytes."
        )
        data_option = " --data FILE" if _is_for_table_file(bundle) else ""
        fingerprint = compute_roots_fingerprint(build_roots(bundle.epochs, -1)).hex()
        console.print(
            f"To verify it: comity verify {quote_for_shell(out)}{data_option} --fingerprint {fingerprint}"
        )
        if data_option:
            console.print("FILE is the exported file. To verify only the bundle, omit --data.")
        console.print("Send the fingerprint through a different channel than the bundle.")
        console.print_details(
            "Anyone with that fingerprint can verify the bundle, without a node.",
            f"To get the roots file that has this fingerprint: comity coalition roots --epoch {epoch}",
        )

    print_output(value, at.as_json, print_result)


def _warn_about_stored_data(signing: SigningContext, name: str, partition: str | None) -> None:
    """Warn on stderr if the exported record may no longer describe the stored data, which a bundle can't show."""
    from comity.node.client import NotFoundError
    from comity.node.client.list_filters import ListFilter

    # A permit, a refusal, or a proof has no lineage.
    with suppress(NotFoundError):
        lineage = signing.create_reader_client().get_lineage(name, partition, ListFilter(limit=1))
        if "target" in lineage:
            print_warnings([*iter_warning_messages(lineage)], strict=False)


def _export_in_format(
    export_format: ExportFormat,
    bundle: Bundle,
    signing: SigningContext,
    out: Path,
    *,
    force: bool,
    as_json: bool,
) -> None:
    """Convert a bundle to a third-party format, write it as JSON Lines, and print a summary.

    Raises:
        `ConfigError`: if the format can't represent any version in the lineage, or if the file can't be written.
    """
    from comity.node.formats import dsse, in_toto, prov
    from comity.node.node_dir.keystore import load_key
    from comity.node.node_dir.node_directory import NODE_KEY
    from comity.node.node_dir.private_files import WORLD_READABLE, write_file

    lines: list[Any]
    keys: list[dict[str, str]] = []
    skipped: list[dict[str, str]] = []
    if export_format is ExportFormat.IN_TOTO:
        key = load_key(signing.home.get_key_path(NODE_KEY))
        member = signing.read_config().member
        lines, skipped = in_toto.build_signed_statements(bundle, member, key)
        if not lines:
            raise ConfigError(
                "No version in this lineage qualifies for an in-toto statement."
                f" {_describe_skipped_version(skipped[0])}. Export a bundle instead, or use --format prov."
            )
        keys = [dsse.describe_public_key(key.public_key, member, "node_certificate")]
        summary = format_count(len(lines), "signed statement")
    elif export_format is ExportFormat.DSSE:
        lines = dsse.build_bundle_envelopes(bundle)
        keys = dsse.list_public_keys(bundle)
        summary = format_count(len(lines), "envelope")
    else:
        lines = [prov.build_prov_document(bundle)]
        summary = "an unsigned PROV document"
    data = msgspec.json.Encoder().encode_lines(lines)
    write_file(out, data, mode=WORLD_READABLE, replace=force)

    def print_result(console: Console) -> None:
        console.print(f"Wrote {out}: {summary}.")
        if export_format is ExportFormat.IN_TOTO:
            for entry in keys:
                console.print(f"Public key (Ed25519): {entry['public']}", f"Key ID: {entry['id']}")
        for entry in skipped[:SKIPPED_VERSIONS_MAX]:
            console.print(f"{_describe_skipped_version(entry)}.")
        if len(skipped) > SKIPPED_VERSIONS_MAX:
            console.print(
                f"{len(skipped) - SKIPPED_VERSIONS_MAX} more versions were skipped. Use --json to list them."
            )

    value = {
        "file": str(out),
        "bytes": len(data),
        "format": str(export_format),
        "keys": keys,
        "left_out": skipped,
    }
    print_output(value, as_json, print_result)


def _describe_skipped_version(version: dict[str, str]) -> str:
    return f"{quote_if_needed(version['name'])} ({shorten_id(version['actuation'])}) was skipped: {version['why']}"


@register_command(app, "link", "comity lineage link OLD_DIR --home NEW_DIR")
def link(
    at: SigningOptions,
    old: Annotated[
        Path, declare_argument("OLD_DIR", "Your organization's node directory for the old coalition.")
    ],
) -> None:
    """Link asset versions in a new coalition to their lineage in the old one.

    Use this command after you replace a coalition and register your data in the new one with `comity adopt`.
    If an adopted version has the same content as a version that the old coalition recorded, the command signs
    a link between the two, which `comity lineage show` then displays.

    To prove the lineage of a version from the old coalition, export a bundle from the old node directory and
    verify it with the old coalition's roots file.
    """
    from comity.node.maintenance.foreign_lineage import sign_lineage_links
    from comity.node.node_dir.node_directory import NodeDirectory

    signing = at.load_signing_context()
    notes = sign_lineage_links(signing, NodeDirectory(old), at.organization_key)
    client = signing.create_operator_client()
    for note in notes:
        client.submit_record(note.to_bytes())
    value = {"carried": len(notes), "notes": [note.id.hex() for note in notes]}

    show_lines(
        value, at.as_json, f"Linked {format_count(len(notes), 'version')} to the old coalition's lineage."
    )


def _is_for_table_file(bundle: Bundle) -> bool:
    """Check whether a bundle is for one committed table, whose file `comity verify --data` can check."""
    from comity.node.cli.provenance.verify_data import explain_missing_file_digest
    from comity.protocol.bodies.execution import MaterializationRecord
    from comity.protocol.exchange.bundle import list_requested_targets
    from comity.protocol.serialization.body_decoding import decode_body

    requested = list_requested_targets(bundle)
    targets = [record for record in bundle.records if record.id in requested]
    if len(targets) != 1 or targets[0].header.outcome != "promoted":
        return False
    body = decode_body(targets[0])
    if not isinstance(body, MaterializationRecord):
        return False
    return bool(body.content.columns) and not explain_missing_file_digest(body.content)


def _describe_bundle_target(bundle: Bundle) -> str:
    from comity.protocol.bodies.execution import MaterializationRecord
    from comity.protocol.serialization.body_decoding import decode_body

    targets = (record for record in bundle.records if record.id in bundle.targets)
    target = min(targets, key=lambda record: record.header.kind in ("node_certificate", "observation"))
    body = decode_body(target)
    if isinstance(body, MaterializationRecord):
        partition = f" partition {quote_if_needed(body.partition)}" if body.partition else ""
        return f"{body.asset}{partition}, generation {body.generation}"
    return f"{target.header.kind} {shorten_id(target.id.hex())}"

"""The `comity audit-mode` commands: `start`, `end`, and `report`.

In audit mode, assets run without enforcement, and the report shows what the policy would have changed.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Final

from comity.libraries.phrases import format_count
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import (
    CommonOptions,
    declare_argument,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import Console, print_output, print_warnings, show_lines
from comity.node.client.problems import format_truncated_list
from comity.node.clock import DAY_S
from comity.node.messages.escaping import escape_inline, quote_for_shell
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import qualify_asset_pattern, unescape_asset_names

if TYPE_CHECKING:
    from comity.node.client.audit_mode_file import AuditModePatterns
    from comity.node.client.governance_responses import AuditModeEntry, AuditModeReport, ClassificationGap
    from comity.node.core.core import CoalitionCore
    from comity.node.signing.context import SigningContext

app = create_command_group(
    "audit-mode", "Run assets without enforcement, and report what the policy would change."
)

_OUTCOME_ORDER: Final = ("refuse", "held", "defer", "restrict", "execute", "ungoverned")
"""The order of outcomes in the report. Assets for which the policy would change something come first."""
_GROUPING_KEY: Final = itemgetter("outcome", "message", "in_newest", "outdated", "readers", "advice")
"""Assets share one report entry if these fields are equal across all of their reasons."""
_END_COMMAND_PREFIX: Final = "comity audit-mode end "
_NEXT_STEPS: Final = (
    "Data written in audit mode is unrestricted, and has no record. In a Dagster or dbt project, run"
    " `comity policy review` to settle each export's columns and `comity adopt '*'` to record the data that complies."
    " Then materialize the assets that it skips."
)
_SKIPPED_EXPORTS_NOTE: Final = (
    "Exports, filter lists, and sealed assets that have a record are still enforced. A step that writes one is enforced"
    " for all of its outputs, and can't read data that was written in audit mode. To let these assets be written"
    " without any protection, run:"
)
_DOCTOR_HINT: Final = "To diagnose the problem, run `comity node doctor`."
NODE_WAIT_S: Final = 30.0
"""The maximum time to wait for a node that has locked its store but isn't responding, because it is starting or
stopping.
"""
POLL_INTERVAL_S: Final = 0.2
"""Seconds between attempts to reach a node that is starting or stopping."""

PatternsArgument = Annotated[
    list[str],
    declare_argument(
        "PATTERN...",
        "Asset names or patterns, such as `partner_export`, 'reports/*' (one level), 'reports/**' (all"
        " levels), or '*/**' (all assets).",
    ),
]


@register_command(
    app, "start", "comity audit-mode start '*/**'", "comity audit-mode start released 'reports/**'"
)
def start(at: CommonOptions, patterns: PatternsArgument) -> None:
    """Put assets in audit mode, so that their steps run without enforcement.

    The node records how it would have decided each step. The change takes effect immediately, without a
    restart. The node signs a record of the change, which appears in `comity audit` reports. Partners do not
    see these steps, and their outputs have no lineage.

    A wildcard skips the exports, filter lists, and sealed assets that are already enforced and have a record. To
    include one, pass its name.
    """
    _switch_audit_mode(at, patterns, enable=True)


@register_command(app, "end", "comity audit-mode end released", "comity audit-mode end '*/**'")
def end(at: CommonOptions, patterns: PatternsArgument) -> None:
    """Take assets out of audit mode, so that the policy is enforced from their next step onward.

    Work from upstream to downstream. Data written in audit mode has no lineage, and an enforced step cannot
    read a governed input without lineage. Before you end audit mode for an asset, end it for the asset's
    inputs and materialize those inputs again.
    """
    _switch_audit_mode(at, patterns, enable=False)


def _switch_audit_mode(at: CommonOptions, patterns: list[str], *, enable: bool) -> None:
    from comity.node.client.audit_mode_file import read_audit_mode_patterns
    from comity.node.node_dir.config import read_config
    from comity.node.node_dir.node_directory import read_governed_file, write_audit_mode_file
    from comity.node.node_dir.restore_history import read_restores

    signing = at.load_signing_context()
    home = signing.home
    domains = signing.read_member_domains()
    member = read_config(home.config).member
    setting = previous_setting = read_audit_mode_patterns(home.path)
    full_patterns = [
        qualify_asset_pattern(text, member=member, domains=domains, of_everybody=True) for text in patterns
    ]
    for pattern in full_patterns:
        setting = setting.with_included(pattern) if enable else setting.with_excluded(pattern)
    skipped = _list_skipped_exports(signing, full_patterns, previous_setting) if enable else []
    for asset in skipped:
        setting = setting.with_excluded(asset)
    if setting != previous_setting:
        write_audit_mode_file(home, setting)
    problem = _sign_change(signing) if home.governed.exists() else ""
    governed_file = read_governed_file(home)
    uncovered = [
        name
        for name in full_patterns
        if governed_file
        and "*" not in name
        and not any(matches_pattern(covered, name) for covered in governed_file.get("patterns", ()))
    ]
    warnings = [
        f"No policy covers {unescape_asset_names(name)}. Check that the name is correct."
        for name in uncovered
    ]
    # Another command may have changed the setting in the meantime.
    is_unsigned = "signed" in governed_file and tuple(governed_file["signed"]) not in (
        setting.patterns,
        read_audit_mode_patterns(home.path).patterns,
    )
    if is_unsigned or (problem and not governed_file):
        problem = (
            problem
            or "the node's disk was reverted to an earlier state, or a coalition is unavailable or is"
            " missing a certificate or policy"
        )
        if enable:
            write_audit_mode_file(home, previous_setting)
            raise _build_start_error(problem)
        warnings.append(
            "The policy is now enforced, but the node cannot sign the change yet:"
            f" {problem.removesuffix('.')}. {_DOCTOR_HINT}"
        )
    elif not governed_file and read_restores(home):
        warnings.append(
            "Audit mode will not take effect until the restored node has started and signed the change."
        )
    # After a typo, the asset that the user meant would stay unprotected.
    unknown = [unescape_asset_names(name) for name in uncovered if not previous_setting.covers(name)]
    if unknown and not enable and setting.patterns:
        raise ConfigError(
            f"No policy covers {format_truncated_list(unknown)}, which wasn't in audit mode either. Correct the name."
            f" {_describe_audit_mode_setting(list(setting.patterns))}"
        )
    print_warnings(warnings, strict=False)
    value = {"patterns": list(setting.patterns), "warnings": warnings}
    lines = [_describe_audit_mode_setting(value["patterns"])]
    if skipped:
        names = " ".join(quote_for_shell(unescape_asset_names(asset)) for asset in skipped)
        lines += [_SKIPPED_EXPORTS_NOTE, f"  comity audit-mode start {names}"]
    if not enable and setting != previous_setting:
        lines.append(_NEXT_STEPS)
    show_lines(value, at.as_json, *lines)


def _build_start_error(problem: str) -> ConfigError:
    return ConfigError(
        f"Audit mode was not enabled, because the node cannot sign the change: {problem.removesuffix('.')}."
        f" {_DOCTOR_HINT}"
    )


def _list_skipped_exports(
    signing: SigningContext, patterns: list[str], previous: AuditModePatterns
) -> list[str]:
    """Return the enforced exports with a record that only a wildcard in their path would put in audit mode."""
    from comity.node.node_dir.restore_history import read_restores

    wildcards = [pattern for pattern in patterns if "*" in pattern.partition("/")[2]]
    has_records = signing.home.governed.exists() or bool(read_restores(signing.home))
    if not wildcards or not has_records:
        return []

    def list_offline(core: CoalitionCore) -> list[str]:
        from comity.node.derived_state.enforced_exports import list_enforced_exports

        return list_enforced_exports(core)

    try:
        exports = _call_node(
            signing, lambda: signing.create_reader_client().list_enforced_exports(), list_offline
        )
    except ComityError as exc:
        raise _build_start_error(str(exc)) from exc
    names = set(patterns).difference(wildcards)
    return [
        asset
        for asset in exports
        if any(matches_pattern(pattern, asset) for pattern in wildcards)
        and not any(matches_pattern(name, asset) for name in names)
        and not previous.covers(asset)
    ]


def _sign_change(signing: SigningContext) -> str:
    """Have the node sign the current audit mode setting, or sign it offline if the node is stopped.

    Return the error message if signing isn't possible, or an empty string on success.
    """
    try:
        _call_node(signing, lambda: signing.create_bridge_client().get_governed_assets(), lambda _: None)
    except ComityError as exc:
        return str(exc)
    return ""


def _call_node[T](
    signing: SigningContext, online: Callable[[], T], offline: Callable[[CoalitionCore], T]
) -> T:
    """Call `online`, or open the node and call `offline` if it is stopped. Wait while it is starting or stopping."""
    from comity.node.client.node_errors import NodeNotRunningError, NodeStartingError
    from comity.node.store.lock import StoreInUseError

    deadline = time.monotonic() + NODE_WAIT_S
    while True:
        try:
            try:
                return online()
            except NodeStartingError:
                raise
            except NodeNotRunningError:
                from comity.node.offline_signing import open_stopped_node

                with open_stopped_node(signing.home) as cores:
                    return offline(next(iter(cores.values())))
        except (NodeStartingError, StoreInUseError):
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_INTERVAL_S)


def _describe_audit_mode_setting(patterns: list[str]) -> str:
    from comity.node.client.audit_mode_file import AuditModePatterns

    if not patterns:
        return "No assets are in audit mode. The policy is enforced for every asset it covers."
    return f"In audit mode: {unescape_asset_names(AuditModePatterns(tuple(patterns)).describe())}."


@register_command(
    app,
    "report",
    "comity audit-mode report",
    "comity audit-mode report --asset 'reports/**' --days 7",
    "comity audit-mode report --json",
    per_coalition=True,
)
def report(
    at: CommonOptions,
    asset: Annotated[str, declare_option("PATTERN", "Only include assets that match this pattern.")] = "",
    days: Annotated[
        int,
        declare_number_option(
            1, 90, "Only include steps from this many past days. The node retains 90 days of history."
        ),
    ] = 90,
) -> None:
    """Show how steps in audit mode would have been decided, and what to do next.

    Results are grouped by asset and reason.
    """
    value = (
        at.load_signing_context()
        .create_reader_client()
        .get_audit_mode_report(asset, int(time.time()) - days * DAY_S)
    )
    print_output(value, at.as_json, lambda out: print_audit_mode_report(out, value))


def print_audit_mode_report(out: Console, report: AuditModeReport) -> None:
    """Print an audit mode report, grouping assets with identical results into one entry."""
    out.print(_describe_audit_mode_setting(report["patterns"]))
    for gap in sorted(report["gaps"], key=lambda gap: gap["first"]):
        out.print(
            f"Nothing was recorded from {format_time(gap['first'])} to {format_time(gap['last'])}, because the node was"
            " down or no assets were in audit mode."
        )
    if enforced := report["enforced"]:
        out.print(
            f"These assets ran in audit mode earlier and are now enforced: {format_truncated_list(enforced)}."
        )
    if not report["assets"]:
        out.print(f"No {'other ' if enforced else ''}steps ran in audit mode during this period.")
    elif report["ungoverned"]:
        asset_names = format_truncated_list(report["ungoverned"])
        ungoverned_note = f"{len(report['ungoverned'])} of them not covered by any policy: {asset_names}"
        out.print(f"{format_count(report['assets'], 'asset')}, {ungoverned_note}.")
    else:
        out.print(f"{format_count(report['assets'], 'asset')}, each covered by a policy.")
    similar: defaultdict[str, list[list[AuditModeEntry]]] = defaultdict(list)
    for _, entries in groupby(report["observations"], key=lambda entry: entry["asset"]):
        asset_entries = list(entries)
        similar[repr([_GROUPING_KEY(entry) for entry in asset_entries])].append(asset_entries)
    for group in sorted(similar.values(), key=lambda group: _rank_by_worst_outcome(group[0])):
        _print_asset_group(out, group)
    if policy_gaps := report["left_open"]:
        out.print()
        print_policy_gaps(out, policy_gaps)


def print_policy_gaps(out: Console, gaps: Sequence[ClassificationGap]) -> None:
    """Print the columns and assets to which the policy assigns no class."""
    if gaps:
        out.print(
            "Policy gaps. To close a gap, add an entry to the policy, or list the columns with their classes:"
        )
    for gap in gaps:
        out.print(f"  {gap['asset']}: {gap['message']}")


def _rank_by_worst_outcome(asset_entries: Sequence[AuditModeEntry]) -> int:
    """Return an asset's sort position in the audit mode report, based on the worst outcome in its latest run."""
    return min(
        (_OUTCOME_ORDER.index(row["outcome"]) for row in asset_entries if row["in_newest"]),
        default=len(_OUTCOME_ORDER),
    )


def _print_asset_group(out: Console, group: list[list[AuditModeEntry]]) -> None:
    """Print how the steps for a group of assets would have been decided, and what to do next.

    All assets in the group have the same reasons.
    """
    out.print()
    out.print(", ".join(asset_entries[0]["asset"] for asset_entries in group))
    # The node lists the worst outcome first, and that is the outcome of the run as a whole.
    reasons = sorted(zip(*group, strict=True), key=lambda reason_entries: not reason_entries[0]["in_newest"])
    outcome = reasons[0][0]["outcome"]
    current = [reason_entries for reason_entries in reasons if reason_entries[0]["in_newest"]] or reasons[:1]
    leading = max(
        (reason_entries for reason_entries in current if reason_entries[0]["outcome"] == outcome),
        key=_list_run_counts,
    )
    out.print(f"  {outcome}, {_format_run_count(leading)}, {_format_period(leading)}")
    for reason_entries in current:
        prefix = "" if reason_entries[0]["outcome"] == outcome else f"also {reason_entries[0]['outcome']}: "
        suffix = (
            ""
            if _list_run_counts(reason_entries) == _list_run_counts(leading)
            else f" ({_format_frequency(reason_entries)})"
        )
        if message := reason_entries[0]["message"]:
            out.print(f"    {prefix}{escape_inline(message)}{suffix}")
    _print_next_steps(out, [entry for reason_entries in current for entry in reason_entries])
    for reason_entries in reasons[len(current) :]:
        message_suffix = (
            f": {escape_inline(reason_entries[0]['message'])}" if reason_entries[0]["message"] else ""
        )
        out.print(
            f"    previously {reason_entries[0]['outcome']}{message_suffix} ({_format_frequency(reason_entries)})"
        )


def _print_next_steps(out: Console, entries: Sequence[AuditModeEntry]) -> None:
    """Print what to do next about an asset's latest run in audit mode, without repeating any advice.

    The output also lists the asset's downstream readers that would lose data if the policy were enforced.
    """
    if readers := sorted({reader for entry in entries for reader in entry["readers"]}):
        out.print(f"    downstream readers that would also lose this data: {', '.join(readers)}")
    if entries[0]["outdated"]:
        out.print(
            "    The policy has changed since this run. Rerun the step to see how it would be decided now."
        )
    by_action: defaultdict[str, list[AuditModeEntry]] = defaultdict(list)
    for entry in filter(itemgetter("advice"), entries):
        by_action[_split_advice(entry)[0]].append(entry)
    for index, similar in enumerate(by_action.values()):
        sentences = dict.fromkeys(sentence for entry in similar for sentence in _split_advice(entry))
        advice = ". ".join(sentences)
        label = "Also" if index else "Next step"
        out.print(f"    {label}: {escape_inline(advice[:1].upper() + advice[1:])}.")
        for line in _merge_commands([entry["command"] for entry in similar if entry["command"]]):
            out.print(f"      {line}")


def _split_advice(entry: AuditModeEntry) -> list[str]:
    """Split the advice in an audit mode report entry into sentences, without their final periods."""
    return entry["advice"].removesuffix(".").split(". ")


def _merge_commands(commands: Sequence[str]) -> list[str]:
    """Deduplicate suggested commands, and combine them into one if they are all `comity audit-mode end`."""
    distinct = list(dict.fromkeys(commands))
    if distinct and all(command.startswith(_END_COMMAND_PREFIX) for command in distinct):
        names = [command.removeprefix(_END_COMMAND_PREFIX) for command in distinct]
        return [_END_COMMAND_PREFIX + " ".join(names)]
    return distinct


def _list_run_counts(reason_entries: Sequence[AuditModeEntry]) -> list[int]:
    return [entry["runs"] for entry in reason_entries]


def _format_count_range(reason_entries: Sequence[AuditModeEntry], noun: str) -> str:
    least = min(_list_run_counts(reason_entries))
    most = max(_list_run_counts(reason_entries))
    return format_count(most, noun) if least == most else f"{least} to {most} {noun}s"


def _format_run_count(reason_entries: Sequence[AuditModeEntry]) -> str:
    partitions = reason_entries[0]["partitions"] if len(reason_entries) == 1 else 0
    return _format_count_range(reason_entries, "run") + (
        f" across {partitions} partitions" if partitions > reason_entries[0]["runs"] else ""
    )


def _format_frequency(reason_entries: Sequence[AuditModeEntry]) -> str:
    return f"seen {_format_count_range(reason_entries, 'time')}, {_format_period(reason_entries)}"


def _format_period(reason_entries: Sequence[AuditModeEntry]) -> str:
    first = min(entry["first"] for entry in reason_entries)
    last = max(entry["last"] for entry in reason_entries)
    return format_time(first) + (f" to {format_time(last)}" if last != first else "")

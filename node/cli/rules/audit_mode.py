"""`comity audit-mode start`, `end` and `report`: let assets run as before, and print what policy would change."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Annotated, Final

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.formatting import counted, when
from comity.node.cli.terminal.options import CommonOptions, argument, number, option
from comity.node.cli.terminal.output import Console, show, show_lines, warn
from comity.node.client.problems import first_of
from comity.node.clock import DAY_S
from comity.node.messages.escaping import visible_word
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.identifiers import pattern_matches
from comity.protocol.serialization.name_escaping import assets_as_written, whole_pattern

if TYPE_CHECKING:
    from comity.node.client.governance_responses import AuditModeEntry, AuditModeReport, ClassificationGap
    from comity.node.signing.context import SigningContext

app = new_app("audit-mode", "Run assets without enforcement, and report what the policy would change.")

_ORDER: Final = ("refuse", "held", "defer", "restrict", "execute", "ungoverned")
"""The outcomes in the order of the report: first come the assets for which policy would change something."""
_WORDING: Final = itemgetter("outcome", "message", "in_newest", "outdated", "readers", "advice")
"""Assets share an entry of the report if these fields agree in all their reasons."""
_END: Final = "comity audit-mode end "
_DOCTOR: Final = "To diagnose the problem, run `comity node doctor`."
STARTING_S: Final = 30.0
"""Longest wait for a node that holds its store and does not answer, because it starts or stops."""
LOOK_EVERY_S: Final = 0.2
"""Seconds between two attempts in that time."""

PatternsArgument = Annotated[
    list[str],
    argument(
        "PATTERN...",
        "Asset names or patterns, such as `partner_export`, 'reports/*' (one level), 'reports/**' (all"
        " levels), or '*/**' (all assets).",
    ),
]


@command(app, "start", "comity audit-mode start '*/**'", "comity audit-mode start released 'reports/**'")
def start(at: CommonOptions, patterns: PatternsArgument) -> None:
    """Put assets in audit mode, so that their steps run without enforcement.

    The node records how it would have decided each step. The change takes effect immediately, without a
    restart. The node signs a record of the change, which appears in `comity audit` reports. Partners do not
    see these steps, and their outputs have no lineage.
    """
    _switch_audit_mode(at, patterns, begins=True)


@command(app, "end", "comity audit-mode end released", "comity audit-mode end '*/**'")
def end(at: CommonOptions, patterns: PatternsArgument) -> None:
    """Take assets out of audit mode, so that the policy is enforced from their next step onward.

    Work from upstream to downstream. Data written in audit mode has no lineage, and an enforced step cannot
    read a governed input without lineage. Before you end audit mode for an asset, end it for the asset's
    inputs and materialize those inputs again.
    """
    _switch_audit_mode(at, patterns, begins=False)


def _switch_audit_mode(at: CommonOptions, patterns: list[str], *, begins: bool) -> None:
    from comity.node.client.audit_mode_file import read_observed
    from comity.node.node_dir.config import read_config
    from comity.node.node_dir.node_directory import read_governed_file, write_observed
    from comity.node.node_dir.restore_history import read_restores

    hand = at.hand()
    home, domains = hand.home, hand.domains()
    member = read_config(home.config).member
    observed = before = read_observed(home.path)
    wholes = [whole_pattern(text, member=member, domains=domains, of_everybody=True) for text in patterns]
    for pattern in wholes:
        observed = observed.start(pattern) if begins else observed.end(pattern)
    if observed != before:
        write_observed(home, observed)
    problem = _sign_change(hand) if home.governed.exists() else ""
    noted = read_governed_file(home)
    warnings = [
        f"No policy covers {assets_as_written(name)}. Check that the name is correct."
        for name in wholes
        if noted
        and "*" not in name
        and not any(pattern_matches(covered, name) for covered in noted.get("patterns", ()))
    ]
    # Another command may have changed the setting meanwhile. A node of an earlier release signs nothing.
    if "signed" in noted and tuple(noted["signed"]) not in (
        observed.patterns,
        read_observed(home.path).patterns,
    ):
        problem = (
            problem
            or "the node's disk was reverted to an earlier state, or a coalition is unavailable or is"
            " missing a certificate or policy"
        )
        if begins:
            write_observed(home, before)
            raise ConfigError(
                "Audit mode was not enabled, because the node cannot sign the change:"
                f" {problem.removesuffix('.')}. {_DOCTOR}"
            )
        warnings.append(
            "The policy is now enforced, but the node cannot sign the change yet:"
            f" {problem.removesuffix('.')}. {_DOCTOR}"
        )
    elif not noted and read_restores(home):
        warnings.append(
            "Audit mode will not take effect until the restored node has started and signed the change."
        )
    warn(warnings, strict=False)
    value = {"patterns": list(observed.patterns), "warnings": warnings}
    show_lines(value, at.as_json, _setting_sentence(value["patterns"]))


def _sign_change(hand: SigningContext) -> str:
    """Have the node sign the setting, or sign it for a stopped node. Returns the error that prevents it, if any."""
    from comity.node.client.node_errors import NodeNotRunningError, NodeStartingError
    from comity.node.store.lock import StoreInUseError

    end = time.monotonic() + STARTING_S
    while True:
        try:
            try:
                hand.bridge().governed_assets()
            except NodeStartingError:
                raise
            except NodeNotRunningError:
                from comity.node.offline_signing import stopped_node

                with stopped_node(hand.home):
                    pass
        except ComityError as exc:
            if not isinstance(exc, NodeStartingError | StoreInUseError) or time.monotonic() > end:
                return str(exc)
            time.sleep(LOOK_EVERY_S)
        else:
            return ""


def _setting_sentence(patterns: list[str]) -> str:
    from comity.node.client.audit_mode_file import AuditModePatterns

    if not patterns:
        return "No assets are in audit mode. The policy is enforced for every asset it covers."
    return f"In audit mode: {assets_as_written(AuditModePatterns(tuple(patterns)).words())}."


@command(
    app,
    "report",
    "comity audit-mode report",
    "comity audit-mode report --asset 'reports/**' --days 7",
    "comity audit-mode report --json",
    in_each=True,
)
def report(
    at: CommonOptions,
    asset: Annotated[str, option("PATTERN", "Only include assets that match this pattern.")] = "",
    days: Annotated[
        int,
        number(1, 90, "Only include steps from this many past days. The node retains 90 days of history."),
    ] = 90,
) -> None:
    """Show how steps in audit mode would have been decided, and what to do next.

    Results are grouped by asset and reason.
    """
    value = at.hand().reader().observations(asset, int(time.time()) - days * DAY_S)
    show(value, at.as_json, lambda out: say_report(out, value))


def say_report(out: Console, report: AuditModeReport) -> None:
    """Print a report. Assets of which it says the same share one entry."""
    out.print(_setting_sentence(report["patterns"]))
    for gap in sorted(report["gaps"], key=lambda gap: gap["first"]):
        out.print(
            f"Nothing was recorded from {when(gap['first'])} to {when(gap['last'])}, because the node was"
            " down or no assets were in audit mode."
        )
    if enforced := report.get("enforced"):
        out.print(f"These assets ran in audit mode earlier and are now enforced: {first_of(enforced)}.")
    if not report["assets"]:
        out.print(f"No {'other ' if enforced else ''}steps ran in audit mode during this period.")
    elif report["ungoverned"]:
        named = first_of(report["ungoverned"])
        without = f"{len(report['ungoverned'])} of them not covered by any policy: {named}"
        out.print(f"{counted(report['assets'], 'asset')}, {without}.")
    else:
        out.print(f"{counted(report['assets'], 'asset')}, each covered by a policy.")
    alike: defaultdict[str, list[list[AuditModeEntry]]] = defaultdict(list)
    for _, entries in groupby(report["observations"], key=lambda entry: entry["asset"]):
        listed = list(entries)
        alike[repr([_WORDING(entry) for entry in listed])].append(listed)
    for group in sorted(alike.values(), key=lambda group: _rank(group[0])):
        _say_assets(out, group)
    if left_open := report.get("left_open"):
        out.print()
        say_left_open(out, left_open)


def say_left_open(out: Console, gaps: Sequence[ClassificationGap]) -> None:
    """Print the columns and assets that no class reaches."""
    if gaps:
        out.print(
            "Policy gaps. To close a gap, add an entry to the policy, or list the columns with their classes:"
        )
    for gap in gaps:
        out.print(f"  {gap['asset']}: {gap['message']}")


def _rank(listed: Sequence[AuditModeEntry]) -> int:
    """The place of an asset in the report, by the worst outcome of its newest run."""
    return min((_ORDER.index(row["outcome"]) for row in listed if row["in_newest"]), default=len(_ORDER))


def _say_assets(out: Console, group: list[list[AuditModeEntry]]) -> None:
    """Print how the steps of some assets would have been decided, and what to do next. All have the same reasons."""
    out.print()
    out.print(", ".join(listed[0]["asset"] for listed in group))
    # The node lists the worst outcome first, which is the outcome of the run.
    reasons = sorted(zip(*group, strict=True), key=lambda same: not same[0]["in_newest"])
    outcome = reasons[0][0]["outcome"]
    current = [same for same in reasons if same[0]["in_newest"]] or reasons[:1]
    leading = max((same for same in current if same[0]["outcome"] == outcome), key=_run_counts)
    out.print(f"  {outcome}, {_runs(leading)}, {_period(leading)}")
    for same in current:
        prefix = "" if same[0]["outcome"] == outcome else f"also {same[0]['outcome']}: "
        suffix = "" if _run_counts(same) == _run_counts(leading) else f" ({_frequency(same)})"
        if message := same[0]["message"]:
            out.print(f"    {prefix}{visible_word(message)}{suffix}")
    _say_next(out, [entry for same in current for entry in same])
    for same in reasons[len(current) :]:
        because = f": {visible_word(same[0]['message'])}" if same[0]["message"] else ""
        out.print(f"    previously {same[0]['outcome']}{because} ({_frequency(same)})")


def _say_next(out: Console, entries: Sequence[AuditModeEntry]) -> None:
    """Print the readers and the advice of the newest run, without repeats."""
    if readers := sorted({reader for entry in entries for reader in entry["readers"]}):
        out.print(f"    downstream readers that would also lose this data: {', '.join(readers)}")
    if entries[0]["outdated"]:
        out.print(
            "    The policy has changed since this run. Rerun the step to see how it would be decided now."
        )
    by_action: defaultdict[str, list[AuditModeEntry]] = defaultdict(list)
    for entry in filter(itemgetter("advice"), entries):
        by_action[_split_advice(entry)[0]].append(entry)
    for alike in by_action.values():
        sentences = dict.fromkeys(sentence for entry in alike for sentence in _split_advice(entry))
        advice = ". ".join(sentences)
        out.print(f"    Next step: {visible_word(advice[:1].upper() + advice[1:])}.")
        for line in _merged_commands([entry["command"] for entry in alike if entry["command"]]):
            out.print(f"      {line}")


def _split_advice(entry: AuditModeEntry) -> list[str]:
    """Split an entry's advice into sentences, without their final periods."""
    return entry["advice"].removesuffix(".").split(". ")


def _merged_commands(commands: Sequence[str]) -> list[str]:
    """The commands, each once. `comity audit-mode end` takes many assets, so one command is enough for it."""
    # The API and --json keep the former name, which programs may compare.
    renamed = [command.replace("comity observe end ", _END, 1) for command in dict.fromkeys(commands)]
    names = [command.removeprefix(_END) for command in renamed if command.startswith(_END)]
    return [_END + " ".join(names)] if names and len(names) == len(renamed) else renamed


def _run_counts(same: Sequence[AuditModeEntry]) -> list[int]:
    return [entry["runs"] for entry in same]


def _count(same: Sequence[AuditModeEntry], noun: str) -> str:
    least, most = min(_run_counts(same)), max(_run_counts(same))
    return counted(most, noun) if least == most else f"{least} to {most} {noun}s"


def _runs(same: Sequence[AuditModeEntry]) -> str:
    partitions = same[0]["partitions"] if len(same) == 1 else 0
    return _count(same, "run") + (f" across {partitions} partitions" if partitions > same[0]["runs"] else "")


def _frequency(same: Sequence[AuditModeEntry]) -> str:
    return f"seen {_count(same, 'time')}, {_period(same)}"


def _period(same: Sequence[AuditModeEntry]) -> str:
    first, last = min(entry["first"] for entry in same), max(entry["last"] for entry in same)
    return when(first) + (f" to {when(last)}" if last != first else "")

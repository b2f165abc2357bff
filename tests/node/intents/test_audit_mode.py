"""Tests that in audit mode the node records how each step would have been decided, and recommends what to do next."""

from __future__ import annotations

import dataclasses
import itertools
from random import Random
from typing import Any

import pytest
import trio
import trio.testing
from msgspec.structs import replace
from rich.console import Console

import core_steps
from comity.node.cli.rules.audit_mode import print_audit_mode_report
from comity.node.client.audit_mode_file import ALL_ASSETS_PATTERN, AuditModePatterns
from comity.node.client.launch_schemas import LaunchRequest, LaunchStepSpec
from comity.node.client.problems import RequestRefusedError
from comity.node.client.step_schemas import InputSpec, OutputSpec, RefusalRequest, StepRequest
from comity.node.intents.deciding.decisions import submit_step
from comity.node.intents.drafting.credentials_and_tickets import StepDefaults
from comity.node.intents.drafting.drafts import is_covered_by_audit_mode
from comity.node.intents.runs.audit_mode_counting import (
    RETENTION_DAYS,
    AuditModeCounter,
    record_audit_mode_heartbeat,
    record_predicted_refusal,
)
from comity.node.intents.runs.held_run_updates import update_held_run
from comity.node.intents.runs.launches import RefusalBackoff, get_run_status, submit_launched_step
from comity.node.views.audit_mode_report import _has_authority_class_holder, build_audit_mode_report
from comity.node.views.uses import Period, collect_asset_uses
from comity.protocol.bodies.governance import AuthorityClass, Policy
from comity.protocol.serialization.identifiers import matches_pattern, sha256
from memory_coalition import (
    FOUR_MEMBERS,
    NORTH,
    RULES,
    MemoryCoalition,
    build_policy_body,
    build_taxonomy_body,
)
from memory_network import MemoryNetwork
from virtual_time_nodes import TrioClock, VirtualTimeNode, create_standalone_core

DAY = 86_400


def build_request(output: str, *inputs: str, **changes: Any) -> StepRequest:
    return core_steps.build_step_request(
        output, *inputs, **{"outputs": [OutputSpec(output, isolates=True)], **changes}
    )


class AuditModeNode:
    """A node that observes all assets."""

    def __init__(self, policy: Policy | None = None) -> None:
        coalition = MemoryCoalition(policy=policy)
        node = VirtualTimeNode(coalition[NORTH], MemoryNetwork(Random(1)), TrioClock())
        node.core.admit_records(coalition.common)
        node.core.drain_outbox()
        self.core = node.core
        self.observer = AuditModeCounter()
        self.defaults = StepDefaults("survival_study", coalition[NORTH].credentials["automation/main"][1].id)
        self.observe(AuditModePatterns((ALL_ASSETS_PATTERN,)))

    def observe(self, patterns: AuditModePatterns) -> None:
        self.core.callbacks = dataclasses.replace(self.core.callbacks, read_audit_mode=lambda: patterns)

    def note(self, request: StepRequest, reachable: tuple[str, ...] = FOUR_MEMBERS) -> None:
        self.observer.record_step(self.core, request, self.defaults, reachable)
        assert self.core.drain_outbox() == []

    def list_observations(self, *fields: str, **filters: Any) -> list[Any]:
        rows: list[Any] = list(build_audit_mode_report(self.core, **filters)["observations"])
        return [tuple(row[name] for name in fields) if len(fields) > 1 else row[fields[0]] for row in rows]


async def test_audit_mode_input_is_treated_as_permitted(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Or the report would say of most assets only that their inputs have no lineage."""
    audit_node = AuditModeNode()
    audit_node.note(build_request("forbidden/x"))
    audit_node.note(build_request("scratch"))
    audit_node.note(build_request("menu", "forbidden/x", purpose="care"))
    # No policy covers `menu`, and its data class is that of its input.
    assert audit_node.list_observations("asset", "outcome", "code", "rule") == [
        (f"{NORTH}/forbidden/x", "refuse", "forbidden_class", "never"),
        (f"{NORTH}/menu", "refuse", "forbidden_class", "never"),
    ]
    # An input that was not made since is a reason of its own, and hides no other.
    days = [InputSpec("plain/unknown", day) for day in ("mon", "tue")]
    audit_node.note(build_request("pooled", inputs=days))
    message = f"2 partitions of {NORTH}/plain/unknown, such as mon, have no lineage"
    assert audit_node.list_observations("message", "advice", pattern="pooled")[0] == (
        message,
        "enforce plain/unknown first, because it is an input of the same step",
    )
    assert audit_node.list_observations("outcome", "code", pattern="pooled") == [
        ("defer", "input_without_lineage"),
        ("defer", "approval_missing"),
    ]


async def test_reported_refusal_is_counted_once_and_lasts_for_its_run(
    autojump_clock: trio.testing.MockClock,
) -> None:
    audit_node = AuditModeNode()

    def report(run: str, code: str = "restriction_not_enforceable") -> None:
        record_predicted_refusal(audit_node.core, RefusalRequest(run, "step", ["plain/a"], "No.", [code]))

    def list_current() -> list[tuple[str, int]]:
        return [row[:2] for row in audit_node.list_observations("outcome", "runs", "in_newest") if row[2]]

    audit_node.note(build_request("plain/a", run="first"))
    report("other")
    report("first", "unknown_code")
    assert list_current() == [("execute", 1)]
    report("first")
    report("first")
    assert list_current() == [("refuse", 1)]
    autojump_clock.jump(1)
    audit_node.note(build_request("plain/a", run="first"))
    assert list_current() == [("refuse", 1)]
    autojump_clock.jump(1)
    audit_node.note(build_request("plain/a", run="second"))
    assert list_current() == [("execute", 2)]
    report("second")
    assert list_current() == [("refuse", 2)]


async def test_audit_mode_uses_are_still_reported_after_audit_mode_ends(
    autojump_clock: trio.testing.MockClock,
) -> None:
    audit_node = AuditModeNode()
    # Nothing was seen to make `plain/staff`, and no policy covers `menu` or `dishes`.
    audit_node.note(build_request("plain/shifts", "plain/staff"))
    audit_node.note(build_request("menu", "dishes"))
    audit_node.observe(AuditModePatterns())
    end_time = audit_node.core.clock.now()

    def describe_unknown_uses(name: str, since: int = 0) -> str:
        (uses,) = filter(None, collect_asset_uses(audit_node.core, name, Period(since)))
        return " ".join(uses["unknown"])

    assert "read plain/staff and wrote plain/shifts." in describe_unknown_uses("plain/staff")
    assert "read dishes and wrote menu." in describe_unknown_uses("dishes")
    assert "Some assets were in audit mode at least until 20" in describe_unknown_uses("plain/shifts")
    assert "audit mode" not in describe_unknown_uses("plain/shifts", end_time + 1)


async def test_each_min_count_column_is_reported_separately() -> None:
    rule = (
        '@id("counts") @mode("restrict") @reason("small_count")\n'
        '@obliges("min_count(column=men, least=5); min_count(column=women, least=5)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"plain");'
    )
    audit_node = AuditModeNode(build_policy_body(RULES + rule))
    outputs = [OutputSpec("plain/a", columns=["men", "women"], isolates=True)]
    audit_node.note(build_request("plain/a", outputs=outputs, purpose="care"))
    message_template = "filter out rows where {} is below 5 or null"
    assert sorted(audit_node.list_observations("message", "runs")) == [
        (message_template.format("men"), 1),
        (message_template.format("women"), 1),
        ("small_count, from the rule counts", 1),
    ]


async def test_report_advises_enforcing_upstream_assets_first(autojump_clock: trio.testing.MockClock) -> None:
    audit_node = AuditModeNode()
    audit_node.note(build_request("plain/a"), reachable=())
    for step in (build_request("plain/b", "plain/a"), build_request("plain/c", "plain/b")):
        audit_node.note(step)
    assert audit_node.list_observations("command") == ["comity node status", "", ""]
    assert (
        "first resolve the issues reported for plain/a"
        in audit_node.list_observations("advice", pattern="plain/c")[0]
    )
    autojump_clock.jump(10)
    audit_node.note(build_request("plain/a", run="run-2"))
    assert audit_node.list_observations("command", since=audit_node.core.clock.now()) == [
        "comity audit-mode end plain/a"
    ]
    assert audit_node.list_observations("command", pattern="plain/c") == ["comity audit-mode end plain/a"]
    audit_node.observe(AuditModePatterns((ALL_ASSETS_PATTERN, f"!{NORTH}/plain/a")))
    # The run that makes `plain/b` also makes its input, so nobody has to adopt the data of before.
    assert audit_node.list_observations("advice", "command")[0] == (
        "keep running it together with plain/a, which will get lineage the next time it is materialized",
        "",
    )
    audit_node.note(build_request("plain/b", "plain/a", run="run-3"))
    assert audit_node.list_observations("command", pattern="plain/b")[0] == "comity adopt plain/a"


async def test_report_groups_assets_with_same_advice(autojump_clock: trio.testing.MockClock) -> None:
    """A seed of dbt is made from nothing, but in one step with the models. The step is enforced as a whole."""
    audit_node = AuditModeNode()
    for step in (build_request("plain/a"), build_request("plain/b"), build_request("pooled")):
        audit_node.note(step)
    reads = {"plain/seed": [], "plain/raw": ["plain/a"], "plain/sums": ["plain/raw", "plain/seed"]}
    models = [OutputSpec(name, isolates=True, reads=read) for name, read in reads.items()]
    audit_node.note(build_request("dbt", "plain/a", outputs=models))
    assert audit_node.list_observations("asset", "advice")[2:-1] == [
        (f"{NORTH}/plain/raw", "enforce plain/a first, because it is upstream"),
        (f"{NORTH}/plain/seed", "enforce plain/a first, because it is an input of the same step"),
        (f"{NORTH}/plain/sums", "enforce plain/a first, because it is upstream"),
    ]
    out = Console(width=200, record=True, color_system=None)
    with out.capture() as captured:
        print_audit_mode_report(out, build_audit_mode_report(audit_node.core))
    _, pooled, sources, models_section, seed = captured.get().split("\n\n")
    assert pooled.startswith(f"{NORTH}/pooled\n  defer")
    assert sources.startswith(f"{NORTH}/plain/a, {NORTH}/plain/b\n")
    assert sources.endswith(
        "Next step: Enforce it, since no rule blocks it.\n      comity audit-mode end plain/a plain/b"
    )
    assert models_section.startswith(f"{NORTH}/plain/raw, {NORTH}/plain/sums\n")
    assert seed.startswith(f"{NORTH}/plain/seed\n")


async def test_report_lists_downstream_readers_of_restricted_table(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Under enforcement they would fail for want of a column."""
    audit_node = AuditModeNode()
    for step in (
        build_request("released"),
        build_request("pooled", "released"),
        build_request("menu", "released", "pooled"),
    ):
        audit_node.note(step)
    rows = audit_node.list_observations(
        "outcome", "readers", pattern="released"
    ) + audit_node.list_observations("outcome", "readers", pattern="pooled")
    assert [readers for outcome, readers in rows if outcome == "restrict"] == [
        [f"{NORTH}/menu", f"{NORTH}/pooled"]
    ] * 4
    assert not any(readers for outcome, readers in rows if outcome != "restrict")
    counted = "filter out groups with fewer than 5 rows, grouped by inst; the threshold counts rows, not individuals"
    assert counted in audit_node.list_observations("message", pattern="released")


async def test_report_shows_outcome_of_each_cause(autojump_clock: trio.testing.MockClock) -> None:
    """People who solve what stops a step still have to know what will be restricted."""
    audit_node = AuditModeNode()
    for step in (
        build_request("released"),
        build_request("pooled", "released"),
        build_request("menu", "released", "pooled"),
    ):
        audit_node.note(step)
    assert audit_node.list_observations("outcome", "code", pattern="menu") == [
        ("refuse", "rows_by_missing"),
        ("defer", "approval_missing"),
        ("restrict", "small_group"),
    ]
    advice = audit_node.list_observations("advice", "command", pattern="menu")[-1]
    assert advice == (
        "first resolve whatever blocks this asset; this restriction will still apply afterward",
        "",
    )


async def test_report_counts_ungoverned_assets(autojump_clock: trio.testing.MockClock) -> None:
    audit_node = AuditModeNode()
    for step in (build_request("scratch"), build_request("plain/a"), build_request("notes")):
        audit_node.note(step)
    report = build_audit_mode_report(audit_node.core)
    assert (report["assets"], report["ungoverned"]) == (3, [f"{NORTH}/notes", f"{NORTH}/scratch"])
    assert audit_node.list_observations("asset") == [f"{NORTH}/plain/a"]


async def test_evaluation_under_older_policy_is_flagged_as_outdated(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    audit_node = AuditModeNode()
    audit_node.note(build_request("plain/a"))
    audit_node.note(build_request("scratch"))
    assert audit_node.list_observations("outdated") == [False]
    monkeypatch.setattr(
        "comity.node.views.audit_mode_report.compute_active_policy_digest", lambda _: "another"
    )
    assert audit_node.list_observations("outdated", "advice", "command") == [(True, "", "")]


async def test_run_count_excludes_retries_and_partitions(
    autojump_clock: trio.testing.MockClock,
) -> None:
    audit_node = AuditModeNode()
    days = [OutputSpec("plain/a", day, isolates=True) for day in ("mon", "tue", "wed")]
    for run in ("run-1", "run-2", "run-1"):
        audit_node.note(build_request("plain/a", outputs=days, run=run))
        autojump_clock.jump(10)
    ((first, last, *counted),) = audit_node.list_observations("first", "last", "runs", "partitions")
    assert (last - first, counted) == (20, [2, 6])
    # A reason that has gone is marked, and needs no advice.
    audit_node.note(build_request("plain/a", run="run-3", purpose=""), reachable=())
    assert audit_node.list_observations("code", "in_newest") == [("no_quorum", True), ("", False)]
    assert audit_node.list_observations("advice")[1] == ""
    assert audit_node.list_observations("runs", since=last + 5) == [1]


async def test_retry_after_node_restart_counts_as_same_run() -> None:
    audit_node = AuditModeNode()
    for run in ("run-1", "run-1", "run-2"):
        audit_node.observer = AuditModeCounter()
        audit_node.note(build_request("plain/a", run=run))
    assert audit_node.list_observations("runs", "partitions") == [(2, 2)]


async def test_run_with_several_causes_is_listed_once(autojump_clock: trio.testing.MockClock) -> None:
    audit_node = AuditModeNode()
    out = Console(width=2_000, markup=False, color_system=None)

    def render_report(asset: str) -> str:
        with out.capture() as captured:
            print_audit_mode_report(out, build_audit_mode_report(audit_node.core, asset))
        assert all(
            message in captured.get() for message in audit_node.list_observations("message", pattern=asset)
        ), captured.get()
        return captured.get()

    released_request = build_request("released", "plain/a", outputs=[OutputSpec("released")])
    audit_node.note(build_request("plain/a"))
    audit_node.note(released_request, reachable=())
    autojump_clock.jump(10)
    for step in (
        released_request,
        build_request("pooled", "released"),
        build_request("menu", "released", "pooled"),
    ):
        audit_node.note(step)
    for phrase in (
        "1 run",
        "restrict, 1 run",
        "downstream readers",
        "Next step:",
        "audit-mode end",
        "previously held: ",
    ):
        assert render_report("released").count(phrase) == 1
    for phrase in ("1 run", "refuse, 1 run", "also defer: ", "also restrict: ", "Next step:"):
        assert render_report("menu").count(phrase) == 1
    autojump_clock.jump(10)
    audit_node.note(dataclasses.replace(released_request, run="run-2"))
    autojump_clock.jump(10)
    audit_node.note(dataclasses.replace(released_request, run="run-3"), reachable=())
    assert "held, 2 runs" in render_report("released")
    assert "small_group, from the rule small-groups (seen 3 times, " in render_report("released")


async def test_old_observations_expire_and_node_downtime_is_reported(
    autojump_clock: trio.testing.MockClock,
) -> None:
    audit_node = AuditModeNode()
    audit_node.note(build_request("plain/a"))
    for minutes in (0, 1, 1, 30, 1):
        autojump_clock.jump(60 * minutes)
        record_audit_mode_heartbeat(audit_node.core)
    (gap,) = build_audit_mode_report(audit_node.core)["gaps"]
    assert gap["last"] - gap["first"] == 30 * 60
    # A step that is noted ends such a time, even before the node looks at the clock again.
    autojump_clock.jump(60 * 60)
    audit_node.note(build_request("plain/a"))
    recorded_at = audit_node.core.clock.now()
    autojump_clock.jump(50)
    record_audit_mode_heartbeat(audit_node.core)
    assert max(gap["last"] for gap in build_audit_mode_report(audit_node.core)["gaps"]) == recorded_at
    autojump_clock.jump(RETENTION_DAYS * DAY)
    record_audit_mode_heartbeat(audit_node.core)
    report = build_audit_mode_report(audit_node.core)
    assert (report["observations"], len(report["gaps"])) == ([], 1)


@pytest.mark.parametrize(
    ("step", "reachable", "code", "advice"),
    [
        (build_request("plain/a"), FOUR_MEMBERS, "", "enforce it"),
        (build_request("plain/a"), FOUR_MEMBERS[:2], "no_quorum", "comity node status"),
        (build_request("plain/a", purpose="care"), FOUR_MEMBERS, "", "comity audit-mode end plain/a"),
        (
            build_request("plain/a", purpose="survival_studdy"),
            FOUR_MEMBERS,
            "purpose_unknown",
            "purpose=... in govern or comity.step",
        ),
        (build_request("pooled"), FOUR_MEMBERS, "approval_missing", "data-protection-officer"),
        (build_request("guarded"), FOUR_MEMBERS, "", "comity audit-mode end guarded"),
        (
            build_request("plain/a", credential="00" * 32),
            FOUR_MEMBERS,
            "credential_unknown",
            "comity credential list",
        ),
    ],
)
async def test_each_cause_comes_with_advice(
    autojump_clock: trio.testing.MockClock,
    step: StepRequest,
    reachable: tuple[str, ...],
    code: str,
    advice: str,
) -> None:
    audit_node = AuditModeNode()
    audit_node.note(step, reachable)
    (observation,) = audit_node.list_observations("code", "advice", "command")
    assert observation[0] == code
    assert advice in " ".join(observation[1:])


async def test_governed_io_manager_is_recommended_only_if_it_would_help(
    autojump_clock: trio.testing.MockClock,
) -> None:
    rule = """@id("kept") @mode("defer") @reason("not_kept") @needs("approval(class=data-protection-officer)")
    forbid(principal, action == Action::"materialize", resource is Asset) unless { context.reversible };"""
    audit_node = AuditModeNode(build_policy_body(RULES + rule))
    audit_node.note(build_request("pooled", outputs=[OutputSpec("pooled")]))
    (other, store) = audit_node.list_observations("code", "advice")
    assert (other[0], "GovernedFilesIOManager" in other[1]) == ("approval_missing", False)
    assert (store[0], "GovernedFilesIOManager" in store[1]) == ("not_kept", True)


async def test_report_advises_allowing_null_in_withheld_database_columns(
    autojump_clock: trio.testing.MockClock,
) -> None:
    for isolates in (True, False):
        audit_node = AuditModeNode()
        audit_node.note(build_request("released", outputs=[OutputSpec("released", isolates=isolates)]))
        advice = " ".join(audit_node.list_observations("advice"))
        assert ("first allow NULL in inst, age" in advice) is not isolates


async def test_step_assets_determine_whether_audit_mode_applies(
    autojump_clock: trio.testing.MockClock,
) -> None:
    audit_node = AuditModeNode()
    audit_node.observe(AuditModePatterns((f"{NORTH}/released", f"{NORTH}/pooled")))
    multi_output_request = build_request("released", outputs=[OutputSpec("released"), OutputSpec("patients")])
    for step, expected in (
        (build_request("released", "patients"), True),
        (build_request("menu", "released"), True),
        (build_request("menu", "released", "patients"), False),
        (multi_output_request, False),
        (build_request("check", "released", outputs=[]), True),
        (build_request("scratch"), False),
    ):
        assert is_covered_by_audit_mode(audit_node.core, step) is expected, step
    # A check that reads enforced assets, too, has only those verified.
    response = submit_step(
        audit_node.core, build_request("check", "released", "patients", outputs=[]), audit_node.defaults
    )
    assert response.governed_inputs == [f"{NORTH}/patients"]
    with pytest.raises(RequestRefusedError) as excinfo:
        submit_step(audit_node.core, build_request("patients", "released"), audit_node.defaults)
    assert "`comity audit-mode end released`" in excinfo.value.hint


async def test_held_run_becomes_ready_when_its_asset_enters_audit_mode(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The launch gate then lets it go."""
    audit_node = AuditModeNode()
    audit_node.observe(AuditModePatterns())
    units = [LaunchStepSpec("pooled", [OutputSpec("pooled")]), LaunchStepSpec("a", [OutputSpec("plain/a")])]
    launch = LaunchRequest("dagster", "run-1", "job", sha256(b"code").hex(), units, holds=True)

    def get_outcomes() -> list[str]:
        backoff = RefusalBackoff()
        responses = [
            (unit, submit_launched_step(audit_node.core, launch, unit, audit_node.defaults, backoff))
            for unit in units
        ]
        update_held_run(audit_node.core, launch, responses)
        return [response.outcome for _, response in responses]

    assert get_outcomes() == ["defer", "defer"]
    assert get_run_status(audit_node.core, "run-1").standing == "waits"
    audit_node.observe(AuditModePatterns((f"{NORTH}/pooled",)))
    assert get_run_status(audit_node.core, "run-1").standing == "ready"
    assert get_outcomes() == ["ungoverned", "defer"]
    assert get_run_status(audit_node.core, "run-1").standing == "waits"


def test_last_matching_pattern_wins() -> None:
    patterns = (
        AuditModePatterns()
        .with_included(ALL_ASSETS_PATTERN)
        .with_excluded("a.example/x/**")
        .with_included("a.example/x/y")
    )
    assert patterns.patterns == ("*/**", "!a.example/x/**", "a.example/x/y")
    assert [patterns.covers(f"a.example/{name}") for name in ("z", "x/z", "x/y")] == [True, False, True]
    assert patterns.describe() == "*/**, except a.example/x/**; also a.example/x/y"
    assert patterns.with_included("a.example/x/**").patterns == ("*/**",)
    assert (
        patterns.with_excluded(ALL_ASSETS_PATTERN)
        == AuditModePatterns().with_excluded("a.example/x")
        == AuditModePatterns()
    )


def test_pattern_description_matches_effective_patterns() -> None:
    patterns = (
        AuditModePatterns()
        .with_included(ALL_ASSETS_PATTERN)
        .with_excluded("a.example/x")
        .with_excluded("a.example/y")
        .with_included("a.example/y")
    )
    assert patterns.describe() == "*/**, except a.example/x"
    assert patterns.with_excluded("a.example/z").with_included("a.example/x") == AuditModePatterns(
        (ALL_ASSETS_PATTERN, "!a.example/z")
    )
    within = (
        patterns.with_excluded("a.example/r/**").with_included("a.example/r/one").with_excluded("b.example/x")
    )
    assert within.describe() == (
        "*/**, except a.example/x, except a.example/r/**, except b.example/x; also a.example/r/one"
    )
    # Files of earlier releases have rules without an effect.
    old = AuditModePatterns((ALL_ASSETS_PATTERN, "!a.example/x", "a.example/y"))
    assert old.describe() == "*/**, except a.example/x; also a.example/y"
    assert (
        AuditModePatterns()
        .with_included("a.example/x")
        .with_included("a.example/y")
        .with_excluded("a.example/x")
        .describe()
        == "a.example/y"
    )


@pytest.mark.slow
def test_last_start_or_end_command_for_asset_wins() -> None:
    patterns = (ALL_ASSETS_PATTERN, "a/**", "a/*", "a/x/*", "*/x/y", "a/*/y", "a/x/y")
    assets = ("a/x", "a/x/y", "a/x/z", "a/w/y", "b/x/y", "b/x")
    commands = [(pattern, is_start) for pattern in patterns for is_start in (True, False)]
    # All sequences of up to four commands. Sequences that lead to the same patterns go on as one.
    states = {AuditModePatterns()}
    assert not any(map(AuditModePatterns().covers, assets))
    for _ in range(4):
        for before, (pattern, is_start) in itertools.product(tuple(states), commands):
            updated_patterns = before.with_included(pattern) if is_start else before.with_excluded(pattern)
            for asset in assets:
                expected = is_start if matches_pattern(pattern, asset) else before.covers(asset)
                assert updated_patterns.covers(asset) == expected, (before, pattern, is_start, asset)
            assert not updated_patterns.patterns or not updated_patterns.patterns[0].startswith("!")
            states.add(updated_patterns)


@pytest.mark.parametrize("authority_class", ["office", "deputy"])
def test_authority_class_has_holder_until_credential_is_revoked(authority_class: str) -> None:
    classes = (AuthorityClass("office", 1), AuthorityClass("deputy", 1, within="office"))
    coalition = MemoryCoalition(
        taxonomy=replace(build_taxonomy_body(), classes=(*build_taxonomy_body().classes, *classes))
    )
    core = create_standalone_core(coalition, NORTH)
    credential = coalition[NORTH].credential("operator/x", classes=(authority_class,))
    core.admit_records([credential])
    assert _has_authority_class_holder(core, "office")
    core.admit_records([coalition[NORTH].revoke(credential.id)])
    assert not _has_authority_class_holder(core, "office")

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


def form(output: str, *inputs: str, **changes: Any) -> StepRequest:
    return core_steps.build_step_request(
        output, *inputs, **{"outputs": [OutputSpec(output, isolates=True)], **changes}
    )


class Observing:
    """A node that observes all assets."""

    def __init__(self, policy: Policy | None = None) -> None:
        world = MemoryCoalition(policy=policy)
        node = VirtualTimeNode(world[NORTH], MemoryNetwork(Random(1)), TrioClock())
        node.core.admit_records(world.common)
        node.core.drain_outbox()
        self.core = node.core
        self.observer = AuditModeCounter()
        self.defaults = StepDefaults("survival_study", world[NORTH].credentials["automation/main"][1].id)
        self.observe(AuditModePatterns((ALL_ASSETS_PATTERN,)))

    def observe(self, observed: AuditModePatterns) -> None:
        self.core.callbacks = dataclasses.replace(self.core.callbacks, read_audit_mode=lambda: observed)

    def note(self, form: StepRequest, reachable: tuple[str, ...] = FOUR_MEMBERS) -> None:
        self.observer.record_step(self.core, form, self.defaults, reachable)
        assert self.core.drain_outbox() == []

    def said(self, *fields: str, **filters: Any) -> list[Any]:
        rows: list[Any] = list(build_audit_mode_report(self.core, **filters)["observations"])
        return [tuple(row[name] for name in fields) if len(fields) > 1 else row[fields[0]] for row in rows]


async def test_audit_mode_input_is_treated_as_permitted(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Or the report would say of most assets only that their inputs have no lineage."""
    seen = Observing()
    seen.note(form("forbidden/x"))
    seen.note(form("scratch"))
    seen.note(form("menu", "forbidden/x", purpose="care"))
    # No policy covers `menu`, and its data class is that of its input.
    assert seen.said("asset", "outcome", "code", "rule") == [
        (f"{NORTH}/forbidden/x", "refuse", "forbidden_class", "never"),
        (f"{NORTH}/menu", "refuse", "forbidden_class", "never"),
    ]
    # An input that was not made since is a reason of its own, and hides no other.
    days = [InputSpec("plain/unknown", day) for day in ("mon", "tue")]
    seen.note(form("pooled", inputs=days))
    said = f"2 partitions of {NORTH}/plain/unknown, such as mon, have no lineage"
    assert seen.said("message", "advice", pattern="pooled")[0] == (
        said,
        "enforce plain/unknown first, because it is an input of the same step",
    )
    assert seen.said("outcome", "code", pattern="pooled") == [
        ("defer", "input_without_lineage"),
        ("defer", "approval_missing"),
    ]


async def test_reported_refusal_is_counted_once_and_lasts_for_its_run(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seen = Observing()

    def report(run: str, code: str = "restriction_not_enforceable") -> None:
        record_predicted_refusal(seen.core, RefusalRequest(run, "step", ["plain/a"], "No.", [code]))

    def list_current() -> list[tuple[str, int]]:
        return [row[:2] for row in seen.said("outcome", "runs", "in_newest") if row[2]]

    seen.note(form("plain/a", run="first"))
    report("other")
    report("first", "unknown_code")
    assert list_current() == [("execute", 1)]
    report("first")
    report("first")
    assert list_current() == [("refuse", 1)]
    autojump_clock.jump(1)
    seen.note(form("plain/a", run="first"))
    assert list_current() == [("refuse", 1)]
    autojump_clock.jump(1)
    seen.note(form("plain/a", run="second"))
    assert list_current() == [("execute", 2)]
    report("second")
    assert list_current() == [("refuse", 2)]


async def test_audit_mode_uses_are_still_reported_after_audit_mode_ends(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seen = Observing()
    # Nothing was seen to make `plain/staff`, and no policy covers `menu` or `dishes`.
    seen.note(form("plain/shifts", "plain/staff"))
    seen.note(form("menu", "dishes"))
    seen.observe(AuditModePatterns())
    ended = seen.core.clock.now()

    def unknown(name: str, since: int = 0) -> str:
        (answer,) = filter(None, collect_asset_uses(seen.core, name, Period(since)))
        return " ".join(answer["unknown"])

    assert "read plain/staff and wrote plain/shifts." in unknown("plain/staff")
    assert "read dishes and wrote menu." in unknown("dishes")
    assert "Some assets were in audit mode at least until 20" in unknown("plain/shifts")
    assert "audit mode" not in unknown("plain/shifts", ended + 1)


async def test_each_min_count_column_is_reported_separately() -> None:
    rule = (
        '@id("counts") @mode("restrict") @reason("small_count")\n'
        '@obliges("min_count(column=men, least=5); min_count(column=women, least=5)")\n'
        'forbid(principal, action == Action::"materialize", resource in DataClass::"plain");'
    )
    seen = Observing(build_policy_body(RULES + rule))
    outputs = [OutputSpec("plain/a", columns=["men", "women"], isolates=True)]
    seen.note(form("plain/a", outputs=outputs, purpose="care"))
    said = "filter out rows where {} is below 5 or null"
    assert sorted(seen.said("message", "runs")) == [
        (said.format("men"), 1),
        (said.format("women"), 1),
        ("small_count, from the rule counts", 1),
    ]


async def test_report_advises_enforcing_upstream_assets_first(autojump_clock: trio.testing.MockClock) -> None:
    seen = Observing()
    seen.note(form("plain/a"), reachable=())
    for step in (form("plain/b", "plain/a"), form("plain/c", "plain/b")):
        seen.note(step)
    assert seen.said("command") == ["comity node status", "", ""]
    assert "first resolve the issues reported for plain/a" in seen.said("advice", pattern="plain/c")[0]
    autojump_clock.jump(10)
    seen.note(form("plain/a", run="run-2"))
    assert seen.said("command", since=seen.core.clock.now()) == ["comity observe end plain/a"]
    assert seen.said("command", pattern="plain/c") == ["comity observe end plain/a"]
    seen.observe(AuditModePatterns((ALL_ASSETS_PATTERN, f"!{NORTH}/plain/a")))
    # The run that makes `plain/b` also makes its input, so nobody has to adopt the data of before.
    assert seen.said("advice", "command")[0] == (
        "keep running it together with plain/a, which will get lineage the next time it is materialized",
        "",
    )
    seen.note(form("plain/b", "plain/a", run="run-3"))
    assert seen.said("command", pattern="plain/b")[0] == "comity adopt plain/a"


async def test_report_groups_assets_with_same_advice(autojump_clock: trio.testing.MockClock) -> None:
    """A seed of dbt is made from nothing, but in one step with the models. The step is enforced as a whole."""
    seen = Observing()
    for step in (form("plain/a"), form("plain/b"), form("pooled")):
        seen.note(step)
    reads = {"plain/seed": [], "plain/raw": ["plain/a"], "plain/sums": ["plain/raw", "plain/seed"]}
    models = [OutputSpec(name, isolates=True, reads=read) for name, read in reads.items()]
    seen.note(form("dbt", "plain/a", outputs=models))
    assert seen.said("asset", "advice")[2:-1] == [
        (f"{NORTH}/plain/raw", "enforce plain/a first, because it is upstream"),
        (f"{NORTH}/plain/seed", "enforce plain/a first, because it is an input of the same step"),
        (f"{NORTH}/plain/sums", "enforce plain/a first, because it is upstream"),
    ]
    out = Console(width=200, record=True, color_system=None)
    with out.capture() as captured:
        print_audit_mode_report(out, build_audit_mode_report(seen.core))
    _, pooled, sources, models_said, seed = captured.get().split("\n\n")
    assert pooled.startswith(f"{NORTH}/pooled\n  defer")
    assert sources.startswith(f"{NORTH}/plain/a, {NORTH}/plain/b\n")
    assert sources.endswith(
        "Next step: Enforce it, since no rule blocks it.\n      comity audit-mode end plain/a plain/b"
    )
    assert models_said.startswith(f"{NORTH}/plain/raw, {NORTH}/plain/sums\n")
    assert seed.startswith(f"{NORTH}/plain/seed\n")


async def test_report_lists_downstream_readers_of_restricted_table(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """Under enforcement they would fail for want of a column."""
    seen = Observing()
    for step in (form("released"), form("pooled", "released"), form("menu", "released", "pooled")):
        seen.note(step)
    rows = seen.said("outcome", "readers", pattern="released") + seen.said(
        "outcome", "readers", pattern="pooled"
    )
    assert [readers for outcome, readers in rows if outcome == "restrict"] == [
        [f"{NORTH}/menu", f"{NORTH}/pooled"]
    ] * 4
    assert not any(readers for outcome, readers in rows if outcome != "restrict")
    counted = "filter out groups with fewer than 5 rows, grouped by inst; the threshold counts rows, not individuals"
    assert counted in seen.said("message", pattern="released")


async def test_report_shows_outcome_of_each_cause(autojump_clock: trio.testing.MockClock) -> None:
    """People who solve what stops a step still have to know what will be restricted."""
    seen = Observing()
    for step in (form("released"), form("pooled", "released"), form("menu", "released", "pooled")):
        seen.note(step)
    assert seen.said("outcome", "code", pattern="menu") == [
        ("refuse", "rows_by_missing"),
        ("defer", "approval_missing"),
        ("restrict", "small_group"),
    ]
    said = seen.said("advice", "command", pattern="menu")[-1]
    assert said == (
        "first resolve whatever blocks this asset; this restriction will still apply afterward",
        "",
    )


async def test_report_counts_ungoverned_assets(autojump_clock: trio.testing.MockClock) -> None:
    seen = Observing()
    for step in (form("scratch"), form("plain/a"), form("notes")):
        seen.note(step)
    found = build_audit_mode_report(seen.core)
    assert (found["assets"], found["ungoverned"]) == (3, [f"{NORTH}/notes", f"{NORTH}/scratch"])
    assert seen.said("asset") == [f"{NORTH}/plain/a"]


async def test_evaluation_under_older_policy_is_flagged_as_outdated(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = Observing()
    seen.note(form("plain/a"))
    seen.note(form("scratch"))
    assert seen.said("outdated") == [False]
    monkeypatch.setattr(
        "comity.node.views.audit_mode_report.compute_active_policy_digest", lambda _: "another"
    )
    assert seen.said("outdated", "advice", "command") == [(True, "", "")]


async def test_run_count_excludes_retries_and_partitions(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seen = Observing()
    days = [OutputSpec("plain/a", day, isolates=True) for day in ("mon", "tue", "wed")]
    for run in ("run-1", "run-2", "run-1"):
        seen.note(form("plain/a", outputs=days, run=run))
        autojump_clock.jump(10)
    ((first, last, *counted),) = seen.said("first", "last", "runs", "partitions")
    assert (last - first, counted) == (20, [2, 6])
    # A reason that has gone is marked, and needs no advice.
    seen.note(form("plain/a", run="run-3", purpose=""), reachable=())
    assert seen.said("code", "in_newest") == [("no_quorum", True), ("", False)]
    assert seen.said("advice")[1] == ""
    assert seen.said("runs", since=last + 5) == [1]


async def test_retry_after_node_restart_counts_as_same_run() -> None:
    seen = Observing()
    for run in ("run-1", "run-1", "run-2"):
        seen.observer = AuditModeCounter()
        seen.note(form("plain/a", run=run))
    assert seen.said("runs", "partitions") == [(2, 2)]


async def test_run_with_several_causes_is_listed_once(autojump_clock: trio.testing.MockClock) -> None:
    seen = Observing()
    out = Console(width=2_000, markup=False, color_system=None)

    def printed(asset: str) -> str:
        with out.capture() as captured:
            print_audit_mode_report(out, build_audit_mode_report(seen.core, asset))
        assert all(message in captured.get() for message in seen.said("message", pattern=asset)), (
            captured.get()
        )
        return captured.get()

    released = form("released", "plain/a", outputs=[OutputSpec("released")])
    seen.note(form("plain/a"))
    seen.note(released, reachable=())
    autojump_clock.jump(10)
    for step in (released, form("pooled", "released"), form("menu", "released", "pooled")):
        seen.note(step)
    for once in (
        "1 run",
        "restrict, 1 run",
        "downstream readers",
        "Next step:",
        "audit-mode end",
        "previously held: ",
    ):
        assert printed("released").count(once) == 1
    for once in ("1 run", "refuse, 1 run", "also defer: ", "also restrict: ", "Next step:"):
        assert printed("menu").count(once) == 1
    autojump_clock.jump(10)
    seen.note(dataclasses.replace(released, run="run-2"))
    autojump_clock.jump(10)
    seen.note(dataclasses.replace(released, run="run-3"), reachable=())
    assert "held, 2 runs" in printed("released")
    assert "small_group, from the rule small-groups (seen 3 times, " in printed("released")


async def test_old_observations_expire_and_node_downtime_is_reported(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seen = Observing()
    seen.note(form("plain/a"))
    for minutes in (0, 1, 1, 30, 1):
        autojump_clock.jump(60 * minutes)
        record_audit_mode_heartbeat(seen.core)
    (gap,) = build_audit_mode_report(seen.core)["gaps"]
    assert gap["last"] - gap["first"] == 30 * 60
    # A step that is noted ends such a time, even before the node looks at the clock again.
    autojump_clock.jump(60 * 60)
    seen.note(form("plain/a"))
    noted = seen.core.clock.now()
    autojump_clock.jump(50)
    record_audit_mode_heartbeat(seen.core)
    assert max(each["last"] for each in build_audit_mode_report(seen.core)["gaps"]) == noted
    autojump_clock.jump(RETENTION_DAYS * DAY)
    record_audit_mode_heartbeat(seen.core)
    found = build_audit_mode_report(seen.core)
    assert (found["observations"], len(found["gaps"])) == ([], 1)


@pytest.mark.parametrize(
    ("step", "reachable", "code", "advice"),
    [
        (form("plain/a"), FOUR_MEMBERS, "", "enforce it"),
        (form("plain/a"), FOUR_MEMBERS[:2], "no_quorum", "comity node status"),
        (form("plain/a", purpose="care"), FOUR_MEMBERS, "", "comity observe end plain/a"),
        (
            form("plain/a", purpose="survival_studdy"),
            FOUR_MEMBERS,
            "purpose_unknown",
            "purpose=... in govern or comity.step",
        ),
        (form("pooled"), FOUR_MEMBERS, "approval_missing", "data-protection-officer"),
        (form("guarded"), FOUR_MEMBERS, "", "comity observe end guarded"),
        (form("plain/a", credential="00" * 32), FOUR_MEMBERS, "credential_unknown", "comity credential list"),
    ],
)
async def test_each_cause_comes_with_advice(
    autojump_clock: trio.testing.MockClock,
    step: StepRequest,
    reachable: tuple[str, ...],
    code: str,
    advice: str,
) -> None:
    seen = Observing()
    seen.note(step, reachable)
    (said,) = seen.said("code", "advice", "command")
    assert said[0] == code
    assert advice in " ".join(said[1:])


async def test_governed_io_manager_is_recommended_only_if_it_would_help(
    autojump_clock: trio.testing.MockClock,
) -> None:
    rule = """@id("kept") @mode("defer") @reason("not_kept") @needs("approval(class=data-protection-officer)")
    forbid(principal, action == Action::"materialize", resource is Asset) unless { context.reversible };"""
    seen = Observing(build_policy_body(RULES + rule))
    seen.note(form("pooled", outputs=[OutputSpec("pooled")]))
    (other, store) = seen.said("code", "advice")
    assert (other[0], "GovernedFilesIOManager" in other[1]) == ("approval_missing", False)
    assert (store[0], "GovernedFilesIOManager" in store[1]) == ("not_kept", True)


async def test_report_advises_allowing_null_in_withheld_database_columns(
    autojump_clock: trio.testing.MockClock,
) -> None:
    for isolates in (True, False):
        seen = Observing()
        seen.note(form("released", outputs=[OutputSpec("released", isolates=isolates)]))
        advice = " ".join(seen.said("advice"))
        assert ("first allow NULL in inst, age" in advice) is not isolates


async def test_step_assets_determine_whether_audit_mode_applies(
    autojump_clock: trio.testing.MockClock,
) -> None:
    seen = Observing()
    seen.observe(AuditModePatterns((f"{NORTH}/released", f"{NORTH}/pooled")))
    several = form("released", outputs=[OutputSpec("released"), OutputSpec("patients")])
    for step, expected in (
        (form("released", "patients"), True),
        (form("menu", "released"), True),
        (form("menu", "released", "patients"), False),
        (several, False),
        (form("check", "released", outputs=[]), True),
        (form("scratch"), False),
    ):
        assert is_covered_by_audit_mode(seen.core, step) is expected, step
    # A check that reads enforced assets, too, has only those verified.
    answer = submit_step(seen.core, form("check", "released", "patients", outputs=[]), seen.defaults)
    assert answer.governed_inputs == [f"{NORTH}/patients"]
    with pytest.raises(RequestRefusedError) as excinfo:
        submit_step(seen.core, form("patients", "released"), seen.defaults)
    assert "`comity audit-mode end released`" in excinfo.value.hint


async def test_held_run_becomes_ready_when_its_asset_enters_audit_mode(
    autojump_clock: trio.testing.MockClock,
) -> None:
    """The launch gate then lets it go."""
    seen = Observing()
    seen.observe(AuditModePatterns())
    units = [LaunchStepSpec("pooled", [OutputSpec("pooled")]), LaunchStepSpec("a", [OutputSpec("plain/a")])]
    launch = LaunchRequest("dagster", "run-1", "job", sha256(b"code").hex(), units, holds=True)

    def answers() -> list[str]:
        repeats = RefusalBackoff()
        said = [
            (each, submit_launched_step(seen.core, launch, each, seen.defaults, repeats)) for each in units
        ]
        update_held_run(seen.core, launch, said)
        return [answer.outcome for _, answer in said]

    assert answers() == ["defer", "defer"]
    assert get_run_status(seen.core, "run-1").standing == "waits"
    seen.observe(AuditModePatterns((f"{NORTH}/pooled",)))
    assert get_run_status(seen.core, "run-1").standing == "ready"
    assert answers() == ["ungoverned", "defer"]
    assert get_run_status(seen.core, "run-1").standing == "waits"


def test_last_matching_pattern_wins() -> None:
    observed = (
        AuditModePatterns()
        .with_included(ALL_ASSETS_PATTERN)
        .with_excluded("a.example/x/**")
        .with_included("a.example/x/y")
    )
    assert observed.patterns == ("*/**", "!a.example/x/**", "a.example/x/y")
    assert [observed.covers(f"a.example/{name}") for name in ("z", "x/z", "x/y")] == [True, False, True]
    assert observed.describe() == "*/**, except a.example/x/**; also a.example/x/y"
    assert observed.with_included("a.example/x/**").patterns == ("*/**",)
    assert (
        observed.with_excluded(ALL_ASSETS_PATTERN)
        == AuditModePatterns().with_excluded("a.example/x")
        == AuditModePatterns()
    )


def test_pattern_description_matches_effective_patterns() -> None:
    observed = (
        AuditModePatterns()
        .with_included(ALL_ASSETS_PATTERN)
        .with_excluded("a.example/x")
        .with_excluded("a.example/y")
        .with_included("a.example/y")
    )
    assert observed.describe() == "*/**, except a.example/x"
    assert observed.with_excluded("a.example/z").with_included("a.example/x") == AuditModePatterns(
        (ALL_ASSETS_PATTERN, "!a.example/z")
    )
    within = (
        observed.with_excluded("a.example/r/**").with_included("a.example/r/one").with_excluded("b.example/x")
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
            observed = before.with_included(pattern) if is_start else before.with_excluded(pattern)
            for asset in assets:
                expected = is_start if matches_pattern(pattern, asset) else before.covers(asset)
                assert observed.covers(asset) == expected, (before, pattern, is_start, asset)
            assert not observed.patterns or not observed.patterns[0].startswith("!")
            states.add(observed)


@pytest.mark.parametrize("held", ["office", "deputy"])
def test_authority_class_has_holder_until_credential_is_revoked(held: str) -> None:
    classes = (AuthorityClass("office", 1), AuthorityClass("deputy", 1, within="office"))
    world = MemoryCoalition(
        taxonomy=replace(build_taxonomy_body(), classes=(*build_taxonomy_body().classes, *classes))
    )
    core = create_standalone_core(world, NORTH)
    credential = world[NORTH].credential("operator/x", classes=(held,))
    core.admit_records([credential])
    assert _has_authority_class_holder(core, "office")
    core.admit_records([world[NORTH].revoke(credential.id)])
    assert not _has_authority_class_holder(core, "office")

"""Tests what the launch gate does with a run, using Dagster's real queue and daemon and a fake node.

No run is actually started.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from comity.dagster_bridge.introspection.instance import RETRY_ON_FAILURE_TAG, build_no_retry_tags
from comity.dagster_bridge.launch.launcher import LAUNCH_S_MAX
from comity.node.client import (
    CodedReason,
    ExecutionModePrediction,
    StepRequest,
    StepResponse,
    compute_continuation_id,
)
from dagster_queue import RunQueue
from fake_node import (
    FakeNode,
    create_fake_node_directory,
    decide_defer,
    decide_execute,
    decide_refuse,
    decide_ungoverned,
    make_restrict_decider,
)
from launch_gate_project import open_launch_queue

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with create_fake_node_directory() as home, FakeNode(home, otherwise=decide_execute).serve() as running:
        running.set_governed_patterns(
            "*/a", "*/b", "*/c", "*/other", "*/days", "*/left", "*/right", "*/one", "*/two"
        )
        yield running


@pytest.fixture
def made(tmp_path: Path, node: FakeNode) -> Iterator[RunQueue]:
    with open_launch_queue(tmp_path, node) as made:
        yield made


def submitted(made: RunQueue, *assets: str, **options: Any) -> str:
    """Submit a run, and let the daemon take one turn."""
    run = made.submit(*assets, **options)
    made.run_daemon_iterations()
    return run


# What goes on


@pytest.mark.quick
def test_permitted_run_is_launched_and_tagged(made: RunQueue) -> None:
    run = submitted(made, "a")
    assert list(made.launched_run_ids) == [run]
    assert made.get_status(run) == "STARTING"
    assert made.get_comity_tags(run) == {"launch": "handed", "outcome": "execute"}
    ((message, metadata),) = made.list_bridge_messages(run)
    assert message == "Comity: The run is permitted."
    assert metadata["comity/outcome"] == "execute"


def test_restricted_run_is_tagged_with_outcome_and_cause(made: RunQueue, node: FakeNode) -> None:
    left_out = CodedReason("column_left_out", message="a column is left out")
    node.decisions["a"] = lambda form: replace(make_restrict_decider(["n"])(form), causes=[left_out])
    run = submitted(made, "a")
    assert made.get_comity_tags(run) == {
        "launch": "handed",
        "outcome": "restrict",
        "reason": "column_left_out",
    }


def test_reason_tag_lists_decisive_cause_first(made: RunQueue, node: FakeNode) -> None:
    left_out = CodedReason("column_left_out", message="a column is left out")
    node.decisions = {
        "a": lambda form: replace(make_restrict_decider(["n"])(form), causes=[left_out]),
        "other": decide_refuse,
    }
    run = submitted(made, "a", "other")
    assert made.get_comity_tags(run)["reason"] == "purpose_not_allowed, column_left_out"


def test_run_metadata_lists_evaluated_execution_modes(made: RunQueue, node: FakeNode) -> None:
    ways = [
        ExecutionModePrediction(
            "dry_run", "refuse", causes=[CodedReason("no_trials", message="trials are not wanted")]
        ),
        ExecutionModePrediction("staged", "execute", chosen=True),
    ]
    node.decisions["a"] = lambda form: replace(decide_execute(form), ways=ways, way_reason="it goes")
    run = submitted(made, "a")
    ((_, metadata),) = made.list_bridge_messages(run)
    columns = ("way", "taken", "foreseen", "because")
    assert [tuple(row[name] for name in columns) for row in metadata["comity/ways"]] == [
        ("dry_run", "", "refuse", "trials are not wanted"),
        ("staged", "yes", "execute", "it goes"),
    ]


def test_ungoverned_run_sends_no_launch_request(made: RunQueue, node: FakeNode) -> None:
    free = made.submit("free")
    plain = made.submit(job="plain")
    made.run_daemon_iterations()
    assert sorted(made.launched_run_ids) == sorted([free, plain])
    assert node.launches == []
    assert [made.list_bridge_messages(run) for run in (free, plain)] == [[], []]


@pytest.mark.quick
def test_launch_request_separates_ready_steps_from_later_steps(made: RunQueue, node: FakeNode) -> None:
    submitted(made, "a", "b", "c", "other")
    (form,) = node.launches
    assert [unit.step for unit in form.steps] == ["a", "other"]
    assert [unit.step for unit in form.later] == ["b", "c"]
    # What reaches them from outside: nothing, for the run makes all that they read.
    assert [unit.inputs for unit in form.later] == [[], []]


def test_upstream_asset_outside_run_is_listed_as_input(made: RunQueue, node: FakeNode) -> None:
    submitted(made, "b", "c")
    (form,) = node.launches
    assert [(unit.step, [each.asset for each in unit.inputs]) for unit in form.steps] == [("b", ["a"])]
    assert [(unit.step, [each.asset for each in unit.inputs]) for unit in form.later] == [("c", ["a"])]


def test_launch_request_distinguishes_run_configs_ignoring_key_order(made: RunQueue, node: FakeNode) -> None:
    for config in ({"file": 1, "rows": 2}, {"rows": 2, "file": 1}, {"file": 2, "rows": 2}):
        made.submit("a", config={"ops": {"a": {"config": config}}})
    submitted(made, "a")
    first, other_order, other_file, none = (form.configuration for form in node.launches)
    assert (first == other_order, first == other_file, none) == (True, False, "")


# What waits


def test_deferred_run_is_held_and_tagged_with_needs(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    with open_launch_queue(tmp_path, node, queue={"max_concurrent_runs": 1}) as made:
        run = submitted(made, "a")
        assert made.get_status(run) == "QUEUED"
        tags = made.get_comity_tags(run)
        assert (tags["hold"], tags["outcome"], tags["needs"]) == (
            "held",
            "defer",
            "an approval by health/dpo",
        )
        assert tags["intent"] == b"a".hex().ljust(64, "0")
        before = made.list_event_types(run)
        made.run_daemon_iterations(5)
        # Nothing is written while it waits, and it takes no place of others.
        assert made.list_event_types(run) == before
        other = submitted(made, "other")
        assert list(made.launched_run_ids) == [other]


@pytest.mark.quick
@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("limits", [[{"key": "team", "value": "x", "limit": 1}], None])
def test_instance_concurrency_limits_do_not_release_held_run(
    tmp_path: Path, node: FakeNode, limits: list[dict[str, Any]] | None
) -> None:
    node.decisions["a"] = decide_defer
    concurrency = {"runs": {"max_concurrent_runs": 2, "tag_concurrency_limits": limits}}
    with open_launch_queue(tmp_path, node, concurrency=concurrency) as made:
        run = made.submit("a")
        made.run_daemon_iterations(3)
        assert (made.get_status(run), len(node.launches)) == ("QUEUED", 1)
        ours = [made.submit("other", tags={"team": "x"}) for _ in range(2)]
        made.run_daemon_iterations(2)
        assert list(made.launched_run_ids) == (ours[:1] if limits else ours)


def test_held_run_updates_needs_tag_and_is_released_automatically(made: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    run = submitted(made, "a")
    node.decisions["a"] = lambda form: replace(
        decide_defer(form), needs=[CodedReason("tier", message="tier 1")]
    )
    made.run_daemon_iterations()
    assert made.get_comity_tags(run)["needs"] == "tier 1"
    node.decisions["a"] = decide_execute
    made.run_daemon_iterations()
    assert list(made.launched_run_ids) == [run]
    assert made.get_comity_tags(run)["hold"] == "released"
    ((message, _),) = made.list_bridge_messages(run)
    assert message == "Comity: The run is permitted."


def test_held_run_survives_daemon_and_node_restarts(tmp_path: Path) -> None:
    with create_fake_node_directory() as home:
        with FakeNode(home, {"a": decide_defer}, decide_execute).serve() as node:
            node.set_governed_patterns("*/a")
            with open_launch_queue(tmp_path, node) as made:
                run = submitted(made, "a")
        with open_launch_queue(tmp_path, node) as made:
            made.run_daemon_iterations(3)
            assert made.get_status(run) == "QUEUED"
            with FakeNode(home, {}, decide_execute, runs=node.runs).serve():
                made.run_daemon_iterations()
                assert list(made.launched_run_ids) == [run]


@pytest.mark.quick
def test_canceling_held_run_logs_its_pending_needs(made: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    run = submitted(made, "a")
    made.instance.run_coordinator.cancel_run(run)
    assert made.get_status(run) == "CANCELED"
    ((message, metadata),) = made.list_bridge_messages(run)
    assert message == (
        "The run was canceled while it was on hold."
        " Comity: The run is on hold. Waiting for: an approval by health/dpo."
    )
    votes = metadata["comity/votes"]
    assert votes == [{"step": "a", "member": "clinic-south.example", "vote": "defer"}]
    made.run_daemon_iterations()
    assert list(made.launched_run_ids) == []


def test_held_run_fails_after_maximum_hold_time(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as made:
        run = submitted(made, "a")
        since = made.get_tag_timestamp(run, "held_since")
        made.coordinator.poll_runs(since + 100)
        assert made.get_status(run) == "QUEUED"
        made.coordinator.poll_runs(since + 101)
        assert made.get_status(run) == "FAILURE"
        assert made.list_bridge_messages(run)[0][0].startswith(
            "The run exceeded the maximum hold time of 100 s."
        )
        made.run_daemon_iterations()
        assert list(made.launched_run_ids) == []


def test_governed_run_is_held_while_node_is_down(tmp_path: Path) -> None:
    with create_fake_node_directory() as home:
        node = FakeNode(home, {}, decide_execute)
        node.set_governed_patterns("*/a")
        with open_launch_queue(tmp_path, node) as made:
            run = made.submit("a")
            free = made.submit("free")
            made.run_daemon_iterations()
            assert list(made.launched_run_ids) == [free]
            assert (made.get_status(run), made.get_comity_tags(run)["reason"]) == (
                "QUEUED",
                "node_not_running",
            )
            with node.serve():
                made.run_daemon_iterations()
                # Its node knows nothing of it yet: it is asked for after a pause.
                assert made.get_status(run) == "QUEUED"
                made.coordinator.poll_runs(made.get_tag_timestamp(run, "asked_at") + 11)
                made.run_daemon_iterations()
                assert list(made.launched_run_ids) == [free, run]


@pytest.mark.quick
def test_launch_uses_code_location_credential_unless_run_has_ticket(tmp_path: Path, node: FakeNode) -> None:
    line = (
        f'govern(defs, home="{node.home}", purpose="care", code_root="{tmp_path}", credential="{"c1" * 32}")'
    )
    with open_launch_queue(tmp_path, node, line) as made:
        made.submit("a")
        submitted(made, "a", tags={"comity/ticket": "dGlja2V0"})
        named = sorted((form.credential, form.ticket) for form in node.launches)
        assert named == [("", "dGlja2V0"), ("c1" * 32, "")]


# What ends


def test_refused_run_fails_with_causes_and_is_not_retried(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_refuse
    retries: dict[str, Any] = {"run_retries": {"enabled": True, "max_retries": 3}}
    with open_launch_queue(tmp_path, node, **retries) as made:
        run = submitted(made, "a")
        assert made.get_status(run) == "FAILURE"
        assert made.get_run(run).tags["dagster/will_retry"] == "false"
        tags = made.get_comity_tags(run)
        assert (tags["outcome"], tags["reason"]) == ("refuse", "purpose_not_allowed")
        ((message, metadata),) = made.list_bridge_messages(run)
        assert message == "Comity: The run was refused: the purpose is not allowed."
        rows = metadata["comity/table"]
        assert rows == [
            {
                "step": "a",
                "outcome": "refuse",
                "code": "purpose_not_allowed",
                "rule": "p1",
                "meaning": "the purpose is not allowed",
            }
        ]
        assert {row["member"] for row in metadata["comity/votes"]} == {
            "clinic-south.example",
            "board.example",
        }
        assert list(made.launched_run_ids) == []


@pytest.mark.parametrize(("given", "after"), [({}, "3"), ({"dagster/max_retries": "5"}, "5")])
def test_permitted_reexecution_of_refused_run_restores_retries(
    tmp_path: Path, node: FakeNode, given: dict[str, str], after: str
) -> None:
    retries: dict[str, Any] = {"run_retries": {"enabled": True, "max_retries": 3}}
    with open_launch_queue(tmp_path, node, **retries) as made:
        node.decisions["a"] = decide_refuse
        run = submitted(made, "a", tags=given)
        # Dagster copies nearly all tags of a run to its re-execution.
        copied = {tag: said for tag, said in made.get_run(run).tags.items() if tag != "dagster/will_retry"}
        second = submitted(made, "a", tags=copied)
        assert made.get_run(second).tags["dagster/will_retry"] == "false"
        node.decisions["a"] = decide_execute
        # As the gate of a step leaves it that was refused.
        step = build_no_retry_tags(made.get_run(second), RETRY_ON_FAILURE_TAG, "false")
        third = submitted(made, "a", tags=copied | step)
        assert list(made.launched_run_ids) == [third]
        tags = made.get_run(third).tags
        assert (tags["dagster/max_retries"], tags["dagster/retry_on_asset_or_op_failure"]) == (after, "true")


def test_run_of_governed_asset_fails_if_govern_was_not_called(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, "pass") as made:
        run = made.submit("a")
        free = made.submit("free")
        made.run_daemon_iterations()
        assert list(made.launched_run_ids) == [free]
        assert (made.get_status(run), made.get_comity_tags(run)["reason"]) == (
            "FAILURE",
            "definitions_not_governed",
        )


def test_launch_gate_is_skipped_for_definitions_with_different_govern_options(
    tmp_path: Path, node: FakeNode
) -> None:
    line = (
        f'one = govern(dg.Definitions(assets=[a]), home="{node.home}", purpose="care", code_root="{tmp_path}")\n'
        f'two = govern(dg.Definitions(assets=[other]), home="{node.home}", purpose="study", code_root="{tmp_path}")\n'
        "defs = dg.Definitions.merge(one, two)"
    )
    with open_launch_queue(tmp_path, node, line) as made:
        run = submitted(made, "a")
        assert (list(made.launched_run_ids), node.launches) == ([run], [])


@pytest.mark.quick
def test_run_canceled_during_vote_is_not_launched(made: RunQueue, node: FakeNode) -> None:
    run = made.submit("a")

    def cancelled(form: StepRequest) -> StepResponse:
        made.instance.report_run_canceled(made.get_run(run))
        return decide_execute(form)

    node.decisions["a"] = cancelled
    made.run_daemon_iterations()
    assert (made.get_status(run), list(made.launched_run_ids)) == ("CANCELED", [])


@pytest.mark.quick
def test_superseded_launch_attempt_does_not_start_run(made: RunQueue, node: FakeNode) -> None:
    run = made.submit("a")

    def overtaken(form: StepRequest) -> StepResponse:
        made.instance.add_run_tags(run, {"comity/launch": "deciding 0123456789abcdef"})
        return decide_execute(form)

    node.decisions["a"] = [overtaken, decide_execute]
    made.run_daemon_iterations()
    assert (made.get_status(run), list(made.launched_run_ids)) == ("STARTING", [])
    # Where the other one is no more either, it begins anew.
    made.coordinator.poll_runs(time.time() + LAUNCH_S_MAX + 1)
    made.run_daemon_iterations()
    assert list(made.launched_run_ids) == [run]


def test_run_too_large_for_one_intent_fails_with_reason(
    made: RunQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    from comity.dagster_bridge.introspection import asset_facts

    monkeypatch.setattr(asset_facts, "INTENT_PARTITIONS_MAX", 3)
    run = submitted(made, "days", partition="mon", last="thu")
    assert (made.get_status(run), made.get_comity_tags(run)["reason"]) == ("FAILURE", "facts_invalid")
    assert "Run it in smaller partition ranges" in made.list_bridge_messages(run)[0][0]


@pytest.mark.quick
def test_run_with_nonexistent_partition_fails_immediately(made: RunQueue, node: FakeNode) -> None:
    node.otherwise = decide_defer
    run = submitted(made, "days", partition="sunday")
    assert (made.get_status(run), made.get_comity_tags(run)["reason"]) == ("FAILURE", "facts_invalid")
    assert "Partition sunday does not exist" in made.list_bridge_messages(run)[0][0]
    assert node.launches == []


@pytest.mark.quick
def test_run_is_held_when_node_response_is_invalid(made: RunQueue, node: FakeNode) -> None:
    """It is not for each step, or a proxy has found no node."""
    run = made.submit("a")
    node.raw = b'{"steps": [], "later": []}'
    made.run_daemon_iterations()
    assert (made.get_status(run), made.get_comity_tags(run)["reason"]) == ("QUEUED", "answer_invalid")
    node.raw = b"default backend - 404"
    node.status = 404
    run = submitted(made, "a")
    assert (made.get_status(run), made.get_comity_tags(run)["hold"]) == ("QUEUED", "held")


@pytest.mark.parametrize(
    "tags",
    [
        {"comity/hold": "held"},
        {"comity/hold": "held", "comity/held_since": "never", "comity/asked_at": "9" * 400},
        {"comity/launch": "handed"},
        {"comity/outcome": "execute", "comity/reason": "x" * 10_000},
    ],
)
def test_forged_comity_tags_do_not_bypass_refusal(
    made: RunQueue, node: FakeNode, tags: dict[str, str]
) -> None:
    node.decisions["a"] = decide_refuse
    run = submitted(made, "a", tags=tags)
    made.coordinator.poll_runs(time.time() + 30)
    made.run_daemon_iterations()
    assert (made.get_status(run), list(made.launched_run_ids)) == ("FAILURE", [])


def test_future_held_since_tag_does_not_hold_run_forever(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as made:
        run = submitted(made, "a", tags={"comity/hold": "held", "comity/held_since": "99999999999"})
        made.coordinator.poll_runs(time.time() + 200)
        assert made.get_status(run) == "FAILURE"


@pytest.mark.quick
def test_reexecuted_narrowed_run_is_treated_as_new_run(made: RunQueue, node: FakeNode) -> None:
    """Dagster copies the tags; the id is another."""
    node.decisions["a"] = decide_refuse
    (child,) = narrowed(made, submitted(made, "a", "one", "two"))
    made.run_daemon_iterations()
    node.decisions["parts"] = only(("one", ""))
    again = submitted(made, "one", "two", tags=made.get_run(child).tags)
    assert (node.launches[-1].run, node.launches[-1].continues) == (again, "")
    assert narrowed(made, again) == [compute_continuation_id(again)]


# What is narrowed


def narrowed(made: RunQueue, run: str) -> list[str]:
    assert made.get_status(run) == "CANCELED"
    return made.get_comity_tags(run)["narrowed_to"].split(", ")


def assets_left(made: RunQueue, run: str) -> set[str]:
    (child,) = narrowed(made, run)
    return {key.to_user_string() for key in made.get_run(child).asset_selection}


def test_narrowed_run_omits_refused_asset_and_its_descendants(made: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_refuse
    # The configuration of what is left out goes along, and is the same for the node.
    config = {"ops": {"a": {"config": 1}, "other": {"config": 2}}}
    tags = {"team": "x", "comity/ticket": "", "comity/purpose": "audit"}
    run = submitted(made, "a", "b", "c", "other", tags=tags, config=config)
    child = compute_continuation_id(run)
    assert narrowed(made, run) == [child]
    found = made.get_run(child)
    assert {key.to_user_string() for key in found.asset_selection or ()} == {"other"}
    assert (found.parent_run_id, found.root_run_id, found.tags["team"]) == (run, run, "x")
    assert made.get_comity_tags(child) == {"continues": run, "ticket": "", "purpose": "audit"}
    made.run_daemon_iterations()
    assert list(made.launched_run_ids) == [child]
    assert [(form.run, form.continues) for form in node.launches] == [(run, ""), (child, run)]
    assert len({(form.configuration, form.purpose) for form in node.launches}) == 1
    ((_, metadata),) = made.list_bridge_messages(run)
    assert metadata["comity/run_0"] == child


def test_narrowed_run_omits_step_predicted_to_be_refused(made: RunQueue, node: FakeNode) -> None:
    node.decisions["b"] = decide_refuse
    run = submitted(made, "a", "b", "c")
    assert assets_left(made, run) == {"a"}
    rows = made.list_bridge_messages(run)[0][1]["comity/table"]
    assert [(row["step"], row["outcome"]) for row in rows] == [
        ("a", "execute"),
        ("b", "refuse (foreseen)"),
        ("c", "execute (foreseen)"),
    ]


def test_predicted_deferral_does_not_hold_run(made: RunQueue, node: FakeNode) -> None:
    node.decisions["b"] = decide_defer
    run = submitted(made, "a", "b")
    assert list(made.launched_run_ids) == [run]


def only(*slots: tuple[str, str]) -> Any:
    def decide(form: Any) -> Any:
        answer = decide_execute(form)
        kept = [each for each in answer.outputs if (each.asset.partition("/")[2], each.partition) in slots]
        return replace(answer, outcome="restrict", outputs=kept)

    return decide


def test_partition_range_is_split_into_permitted_subranges(made: RunQueue, node: FakeNode) -> None:
    node.decisions["days"] = [only(("days", "mon"), ("days", "wed"), ("days", "thu")), decide_execute]
    run = submitted(made, "days", partition="mon", last="thu")
    first, second = narrowed(made, run)
    tags = made.get_run(first).tags
    assert (tags["dagster/partition"], "dagster/asset_partition_range_start" in tags) == ("mon", False)
    tags = made.get_run(second).tags
    found = tuple(tags[f"dagster/asset_partition_range_{end}"] for end in ("start", "end"))
    assert found == ("wed", "thu")
    made.run_daemon_iterations()
    assert sorted(made.launched_run_ids) == sorted([first, second])
    asked = [[each.partition for each in form.steps[0].outputs] for form in node.launches]
    assert sorted(asked) == [["mon"], ["mon", "tue", "wed", "thu"], ["wed", "thu"]]


@pytest.mark.quick
def test_two_dimensional_partition_range_is_split_into_permitted_subranges(
    tmp_path: Path, node: FakeNode
) -> None:
    """Dagster takes `mon|north` to `wed|west` for three days of two places: `tue|east` would be lost."""
    every = [f"{day}|{site}" for day in ("mon", "tue", "wed") for site in ("east", "north", "west")]
    wanted = [each for each in every if each not in ("mon|east", "wed|north")]
    node.set_governed_patterns("*/places")
    node.decisions["places"] = [only(*(("places", each) for each in wanted)), decide_execute]
    with open_launch_queue(tmp_path, node) as made:
        run = submitted(made, "places", partition=every[0], last=every[-1])
        runs = narrowed(made, run)
        made.run_daemon_iterations()
        assert sorted(made.launched_run_ids) == sorted(runs)
        asked = [[each.partition for each in form.steps[0].outputs] for form in node.launches[1:]]
        assert sorted(asked) == [wanted[:2], wanted[2:5], wanted[5:6], wanted[6:]]
        tags = made.get_run(runs[-1]).tags
        found = {name: tags[f"dagster/partition{name}"] for name in ("", "/day", "/site")}
        assert found == {"": "wed|west", "/day": "wed", "/site": "west"}


@pytest.mark.quick
def test_partly_permitted_non_subsettable_multi_asset_is_omitted_entirely(
    made: RunQueue, node: FakeNode
) -> None:
    node.decisions["whole"] = only(("left", ""))
    node.decisions["parts"] = only(("one", ""))
    run = submitted(made, "left", "right", "one", "two")
    assert assets_left(made, run) == {"one"}


def test_narrowed_run_can_be_narrowed_again(made: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_refuse
    run = submitted(made, "a", "other", "one", "two")
    (child,) = narrowed(made, run)
    node.decisions["other"] = decide_refuse
    made.run_daemon_iterations()
    (grandchild,) = narrowed(made, child)
    assert grandchild == compute_continuation_id(run, 1)
    assert made.get_comity_tags(grandchild)["continues"] == run


# Without the queue


def test_deferred_run_fails_with_needs_when_there_is_no_queue(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    coordinator = {"module": "dagster._core.run_coordinator", "class": "DefaultRunCoordinator"}
    with open_launch_queue(tmp_path, node, run_coordinator=coordinator) as made:
        run = made.submit("a")
        assert made.get_status(run) == "FAILURE"
        ((message, _),) = made.list_bridge_messages(run)
        assert message == "Comity: The run is on hold. Waiting for: an approval by health/dpo."


def test_narrowed_run_keeps_ungoverned_steps(made: RunQueue, node: FakeNode) -> None:
    node.decisions["free"] = decide_ungoverned
    node.decisions["a"] = decide_refuse
    run = submitted(made, "a", "free")
    assert assets_left(made, run) == {"free"}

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
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        fake_node.set_governed_patterns(
            "*/a", "*/b", "*/c", "*/other", "*/days", "*/left", "*/right", "*/one", "*/two"
        )
        yield fake_node


@pytest.fixture
def queue(tmp_path: Path, node: FakeNode) -> Iterator[RunQueue]:
    with open_launch_queue(tmp_path, node) as queue:
        yield queue


def submit_and_poll(queue: RunQueue, *assets: str, **options: Any) -> str:
    """Submit a run, and let the daemon take one turn."""
    run = queue.submit(*assets, **options)
    queue.run_daemon_iterations()
    return run


# What goes on


@pytest.mark.quick
def test_permitted_run_is_launched_and_tagged(queue: RunQueue) -> None:
    run = submit_and_poll(queue, "a")
    assert list(queue.launched_run_ids) == [run]
    assert queue.get_status(run) == "STARTING"
    assert queue.get_comity_tags(run) == {"launch": "handed", "outcome": "execute"}
    ((message, metadata),) = queue.list_bridge_messages(run)
    assert message == "Comity: The run is permitted."
    assert metadata["comity/outcome"] == "execute"


def test_restricted_run_is_tagged_with_outcome_and_cause(queue: RunQueue, node: FakeNode) -> None:
    left_out = CodedReason("column_left_out", message="a column is left out")
    node.decisions["a"] = lambda request: replace(make_restrict_decider(["n"])(request), causes=[left_out])
    run = submit_and_poll(queue, "a")
    assert queue.get_comity_tags(run) == {
        "launch": "handed",
        "outcome": "restrict",
        "reason": "column_left_out",
    }


def test_reason_tag_lists_decisive_cause_first(queue: RunQueue, node: FakeNode) -> None:
    left_out = CodedReason("column_left_out", message="a column is left out")
    node.decisions = {
        "a": lambda request: replace(make_restrict_decider(["n"])(request), causes=[left_out]),
        "other": decide_refuse,
    }
    run = submit_and_poll(queue, "a", "other")
    assert queue.get_comity_tags(run)["reason"] == "purpose_not_allowed, column_left_out"


def test_run_metadata_lists_evaluated_execution_modes(queue: RunQueue, node: FakeNode) -> None:
    ways = [
        ExecutionModePrediction(
            "dry_run", "refuse", causes=[CodedReason("no_trials", message="trials are not wanted")]
        ),
        ExecutionModePrediction("staged", "execute", chosen=True),
    ]
    node.decisions["a"] = lambda request: replace(decide_execute(request), ways=ways, way_reason="it goes")
    run = submit_and_poll(queue, "a")
    ((_, metadata),) = queue.list_bridge_messages(run)
    columns = ("way", "taken", "foreseen", "because")
    assert [tuple(row[name] for name in columns) for row in metadata["comity/ways"]] == [
        ("dry_run", "", "refuse", "trials are not wanted"),
        ("staged", "yes", "execute", "it goes"),
    ]


def test_ungoverned_run_sends_no_launch_request(queue: RunQueue, node: FakeNode) -> None:
    ungoverned_run = queue.submit("free")
    plain = queue.submit(job="plain")
    queue.run_daemon_iterations()
    assert sorted(queue.launched_run_ids) == sorted([ungoverned_run, plain])
    assert node.launches == []
    assert [queue.list_bridge_messages(run) for run in (ungoverned_run, plain)] == [[], []]


@pytest.mark.quick
def test_launch_request_separates_ready_steps_from_later_steps(queue: RunQueue, node: FakeNode) -> None:
    submit_and_poll(queue, "a", "b", "c", "other")
    (request,) = node.launches
    assert [unit.step for unit in request.steps] == ["a", "other"]
    assert [unit.step for unit in request.later] == ["b", "c"]
    # What reaches them from outside: nothing, for the run makes all that they read.
    assert [unit.inputs for unit in request.later] == [[], []]


def test_upstream_asset_outside_run_is_listed_as_input(queue: RunQueue, node: FakeNode) -> None:
    submit_and_poll(queue, "b", "c")
    (request,) = node.launches
    assert [(unit.step, [input_spec.asset for input_spec in unit.inputs]) for unit in request.steps] == [
        ("b", ["a"])
    ]
    assert [(unit.step, [input_spec.asset for input_spec in unit.inputs]) for unit in request.later] == [
        ("c", ["a"])
    ]


def test_launch_request_distinguishes_run_configs_ignoring_key_order(queue: RunQueue, node: FakeNode) -> None:
    for config in ({"file": 1, "rows": 2}, {"rows": 2, "file": 1}, {"file": 2, "rows": 2}):
        queue.submit("a", config={"ops": {"a": {"config": config}}})
    submit_and_poll(queue, "a")
    first, other_order, other_file, no_config = (request.configuration for request in node.launches)
    assert (first == other_order, first == other_file, no_config) == (True, False, "")


# What waits


def test_deferred_run_is_held_and_tagged_with_needs(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    with open_launch_queue(tmp_path, node, queue={"max_concurrent_runs": 1}) as queue:
        run = submit_and_poll(queue, "a")
        assert queue.get_status(run) == "QUEUED"
        tags = queue.get_comity_tags(run)
        assert (tags["hold"], tags["outcome"], tags["needs"]) == (
            "held",
            "defer",
            "an approval by health/dpo",
        )
        assert tags["intent"] == b"a".hex().ljust(64, "0")
        before = queue.list_event_types(run)
        queue.run_daemon_iterations(5)
        # Nothing is written while it waits, and it takes no place of others.
        assert queue.list_event_types(run) == before
        other = submit_and_poll(queue, "other")
        assert list(queue.launched_run_ids) == [other]


@pytest.mark.quick
@pytest.mark.mostly_slow(2)
@pytest.mark.parametrize("limits", [[{"key": "team", "value": "x", "limit": 1}], None])
def test_instance_concurrency_limits_do_not_release_held_run(
    tmp_path: Path, node: FakeNode, limits: list[dict[str, Any]] | None
) -> None:
    node.decisions["a"] = decide_defer
    concurrency = {"runs": {"max_concurrent_runs": 2, "tag_concurrency_limits": limits}}
    with open_launch_queue(tmp_path, node, concurrency=concurrency) as queue:
        run = queue.submit("a")
        queue.run_daemon_iterations(3)
        assert (queue.get_status(run), len(node.launches)) == ("QUEUED", 1)
        team_runs = [queue.submit("other", tags={"team": "x"}) for _ in range(2)]
        queue.run_daemon_iterations(2)
        assert list(queue.launched_run_ids) == (team_runs[:1] if limits else team_runs)


def test_held_run_updates_needs_tag_and_is_released_automatically(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    run = submit_and_poll(queue, "a")
    node.decisions["a"] = lambda request: replace(
        decide_defer(request), needs=[CodedReason("tier", message="tier 1")]
    )
    queue.run_daemon_iterations()
    assert queue.get_comity_tags(run)["needs"] == "tier 1"
    node.decisions["a"] = decide_execute
    queue.run_daemon_iterations()
    assert list(queue.launched_run_ids) == [run]
    assert queue.get_comity_tags(run)["hold"] == "released"
    ((message, _),) = queue.list_bridge_messages(run)
    assert message == "Comity: The run is permitted."


def test_held_run_survives_daemon_and_node_restarts(tmp_path: Path) -> None:
    with create_fake_node_directory() as home:
        with FakeNode(home, {"a": decide_defer}, decide_execute).serve() as node:
            node.set_governed_patterns("*/a")
            with open_launch_queue(tmp_path, node) as queue:
                run = submit_and_poll(queue, "a")
        with open_launch_queue(tmp_path, node) as queue:
            queue.run_daemon_iterations(3)
            assert queue.get_status(run) == "QUEUED"
            with FakeNode(home, {}, decide_execute, runs=node.runs).serve():
                queue.run_daemon_iterations()
                assert list(queue.launched_run_ids) == [run]


@pytest.mark.quick
def test_canceling_held_run_logs_its_pending_needs(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    run = submit_and_poll(queue, "a")
    queue.instance.run_coordinator.cancel_run(run)
    assert queue.get_status(run) == "CANCELED"
    ((message, metadata),) = queue.list_bridge_messages(run)
    assert message == (
        "The run was canceled while it was on hold."
        " Comity: The run is on hold. Waiting for: an approval by health/dpo."
    )
    votes = metadata["comity/votes"]
    assert votes == [{"step": "a", "member": "clinic-south.example", "vote": "defer"}]
    queue.run_daemon_iterations()
    assert list(queue.launched_run_ids) == []


def test_held_run_fails_after_maximum_hold_time(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as queue:
        run = submit_and_poll(queue, "a")
        since = queue.get_tag_timestamp(run, "held_since")
        queue.coordinator.poll_runs(since + 100)
        assert queue.get_status(run) == "QUEUED"
        queue.coordinator.poll_runs(since + 101)
        assert queue.get_status(run) == "FAILURE"
        assert queue.list_bridge_messages(run)[0][0].startswith(
            "The run exceeded the maximum hold time of 100 s."
        )
        queue.run_daemon_iterations()
        assert list(queue.launched_run_ids) == []


def test_governed_run_is_held_while_node_is_down(tmp_path: Path) -> None:
    with create_fake_node_directory() as home:
        node = FakeNode(home, {}, decide_execute)
        node.set_governed_patterns("*/a")
        with open_launch_queue(tmp_path, node) as queue:
            run = queue.submit("a")
            ungoverned_run = queue.submit("free")
            queue.run_daemon_iterations()
            assert list(queue.launched_run_ids) == [ungoverned_run]
            assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == (
                "QUEUED",
                "node_not_running",
            )
            with node.serve():
                queue.run_daemon_iterations()
                # Its node knows nothing of it yet: it is asked for after a pause.
                assert queue.get_status(run) == "QUEUED"
                queue.coordinator.poll_runs(queue.get_tag_timestamp(run, "asked_at") + 11)
                queue.run_daemon_iterations()
                assert list(queue.launched_run_ids) == [ungoverned_run, run]


@pytest.mark.quick
def test_launch_uses_code_location_credential_unless_run_has_ticket(tmp_path: Path, node: FakeNode) -> None:
    line = (
        f'govern(defs, home="{node.home}", purpose="care", code_root="{tmp_path}", credential="{"c1" * 32}")'
    )
    with open_launch_queue(tmp_path, node, line) as queue:
        queue.submit("a")
        submit_and_poll(queue, "a", tags={"comity/ticket": "dGlja2V0"})
        credentials = sorted((request.credential, request.ticket) for request in node.launches)
        assert credentials == [("", "dGlja2V0"), ("c1" * 32, "")]


# What ends


def test_refused_run_fails_with_causes_and_is_not_retried(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_refuse
    retries: dict[str, Any] = {"run_retries": {"enabled": True, "max_retries": 3}}
    with open_launch_queue(tmp_path, node, **retries) as queue:
        run = submit_and_poll(queue, "a")
        assert queue.get_status(run) == "FAILURE"
        assert queue.get_run(run).tags["dagster/will_retry"] == "false"
        tags = queue.get_comity_tags(run)
        assert (tags["outcome"], tags["reason"]) == ("refuse", "purpose_not_allowed")
        ((message, metadata),) = queue.list_bridge_messages(run)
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
        assert list(queue.launched_run_ids) == []


@pytest.mark.parametrize(("run_tags", "after"), [({}, "3"), ({"dagster/max_retries": "5"}, "5")])
def test_permitted_reexecution_of_refused_run_restores_retries(
    tmp_path: Path, node: FakeNode, run_tags: dict[str, str], after: str
) -> None:
    retries: dict[str, Any] = {"run_retries": {"enabled": True, "max_retries": 3}}
    with open_launch_queue(tmp_path, node, **retries) as queue:
        node.decisions["a"] = decide_refuse
        run = submit_and_poll(queue, "a", tags=run_tags)
        # Dagster copies nearly all tags of a run to its re-execution.
        copied = {tag: value for tag, value in queue.get_run(run).tags.items() if tag != "dagster/will_retry"}
        second = submit_and_poll(queue, "a", tags=copied)
        assert queue.get_run(second).tags["dagster/will_retry"] == "false"
        node.decisions["a"] = decide_execute
        # As the gate of a step leaves it that was refused.
        step = build_no_retry_tags(queue.get_run(second), RETRY_ON_FAILURE_TAG, "false")
        third = submit_and_poll(queue, "a", tags=copied | step)
        assert list(queue.launched_run_ids) == [third]
        tags = queue.get_run(third).tags
        assert (tags["dagster/max_retries"], tags["dagster/retry_on_asset_or_op_failure"]) == (after, "true")


def test_run_of_governed_asset_fails_if_govern_was_not_called(tmp_path: Path, node: FakeNode) -> None:
    with open_launch_queue(tmp_path, node, "pass") as queue:
        run = queue.submit("a")
        ungoverned_run = queue.submit("free")
        queue.run_daemon_iterations()
        assert list(queue.launched_run_ids) == [ungoverned_run]
        assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == (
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
    with open_launch_queue(tmp_path, node, line) as queue:
        run = submit_and_poll(queue, "a")
        assert (list(queue.launched_run_ids), node.launches) == ([run], [])


@pytest.mark.quick
def test_run_canceled_during_vote_is_not_launched(queue: RunQueue, node: FakeNode) -> None:
    run = queue.submit("a")

    def cancel_and_execute(request: StepRequest) -> StepResponse:
        queue.instance.report_run_canceled(queue.get_run(run))
        return decide_execute(request)

    node.decisions["a"] = cancel_and_execute
    queue.run_daemon_iterations()
    assert (queue.get_status(run), list(queue.launched_run_ids)) == ("CANCELED", [])


@pytest.mark.quick
def test_superseded_launch_attempt_does_not_start_run(queue: RunQueue, node: FakeNode) -> None:
    run = queue.submit("a")

    def overtake_and_execute(request: StepRequest) -> StepResponse:
        queue.instance.add_run_tags(run, {"comity/launch": "deciding 0123456789abcdef"})
        return decide_execute(request)

    node.decisions["a"] = [overtake_and_execute, decide_execute]
    queue.run_daemon_iterations()
    assert (queue.get_status(run), list(queue.launched_run_ids)) == ("STARTING", [])
    # Where the other one is no more either, it begins anew.
    queue.coordinator.poll_runs(time.time() + LAUNCH_S_MAX + 1)
    queue.run_daemon_iterations()
    assert list(queue.launched_run_ids) == [run]


def test_run_too_large_for_one_intent_fails_with_reason(
    queue: RunQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    from comity.dagster_bridge.introspection import asset_facts

    monkeypatch.setattr(asset_facts, "INTENT_PARTITIONS_MAX", 3)
    run = submit_and_poll(queue, "days", partition="mon", last="thu")
    assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == ("FAILURE", "facts_invalid")
    assert "Run it in smaller partition ranges" in queue.list_bridge_messages(run)[0][0]


@pytest.mark.quick
def test_run_with_nonexistent_partition_fails_immediately(queue: RunQueue, node: FakeNode) -> None:
    node.default_decision = decide_defer
    run = submit_and_poll(queue, "days", partition="sunday")
    assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == ("FAILURE", "facts_invalid")
    assert "Partition sunday does not exist" in queue.list_bridge_messages(run)[0][0]
    assert node.launches == []


@pytest.mark.quick
def test_run_is_held_when_node_response_is_invalid(queue: RunQueue, node: FakeNode) -> None:
    """It is not for each step, or a proxy has found no node."""
    run = queue.submit("a")
    node.raw = b'{"steps": [], "later": []}'
    queue.run_daemon_iterations()
    assert (queue.get_status(run), queue.get_comity_tags(run)["reason"]) == ("QUEUED", "answer_invalid")
    node.raw = b"default backend - 404"
    node.status = 404
    run = submit_and_poll(queue, "a")
    assert (queue.get_status(run), queue.get_comity_tags(run)["hold"]) == ("QUEUED", "held")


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
    queue: RunQueue, node: FakeNode, tags: dict[str, str]
) -> None:
    node.decisions["a"] = decide_refuse
    run = submit_and_poll(queue, "a", tags=tags)
    queue.coordinator.poll_runs(time.time() + 30)
    queue.run_daemon_iterations()
    assert (queue.get_status(run), list(queue.launched_run_ids)) == ("FAILURE", [])


def test_future_held_since_tag_does_not_hold_run_forever(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    with open_launch_queue(tmp_path, node, launcher={"hold_max_s": 100}) as queue:
        run = submit_and_poll(queue, "a", tags={"comity/hold": "held", "comity/held_since": "99999999999"})
        queue.coordinator.poll_runs(time.time() + 200)
        assert queue.get_status(run) == "FAILURE"


@pytest.mark.quick
def test_reexecuted_narrowed_run_is_treated_as_new_run(queue: RunQueue, node: FakeNode) -> None:
    """Dagster copies the tags; the id is another."""
    node.decisions["a"] = decide_refuse
    (child,) = get_narrowed_runs(queue, submit_and_poll(queue, "a", "one", "two"))
    queue.run_daemon_iterations()
    node.decisions["parts"] = make_subset_decider(("one", ""))
    second_run = submit_and_poll(queue, "one", "two", tags=queue.get_run(child).tags)
    assert (node.launches[-1].run, node.launches[-1].continues) == (second_run, "")
    assert get_narrowed_runs(queue, second_run) == [compute_continuation_id(second_run)]


# What is narrowed


def get_narrowed_runs(queue: RunQueue, run: str) -> list[str]:
    assert queue.get_status(run) == "CANCELED"
    return queue.get_comity_tags(run)["narrowed_to"].split(", ")


def get_selected_assets(queue: RunQueue, run: str) -> set[str]:
    (child,) = get_narrowed_runs(queue, run)
    return {key.to_user_string() for key in queue.get_run(child).asset_selection}


def test_narrowed_run_omits_refused_asset_and_its_descendants(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_refuse
    # The configuration of what is left out goes along, and is the same for the node.
    config = {"ops": {"a": {"config": 1}, "other": {"config": 2}}}
    tags = {"team": "x", "comity/ticket": "", "comity/purpose": "audit"}
    run = submit_and_poll(queue, "a", "b", "c", "other", tags=tags, config=config)
    child = compute_continuation_id(run)
    assert get_narrowed_runs(queue, run) == [child]
    child_run = queue.get_run(child)
    assert {key.to_user_string() for key in child_run.asset_selection or ()} == {"other"}
    assert (child_run.parent_run_id, child_run.root_run_id, child_run.tags["team"]) == (run, run, "x")
    assert queue.get_comity_tags(child) == {"continues": run, "ticket": "", "purpose": "audit"}
    queue.run_daemon_iterations()
    assert list(queue.launched_run_ids) == [child]
    assert [(request.run, request.continues) for request in node.launches] == [(run, ""), (child, run)]
    assert len({(request.configuration, request.purpose) for request in node.launches}) == 1
    ((_, metadata),) = queue.list_bridge_messages(run)
    assert metadata["comity/run_0"] == child


def test_narrowed_run_omits_step_predicted_to_be_refused(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["b"] = decide_refuse
    run = submit_and_poll(queue, "a", "b", "c")
    assert get_selected_assets(queue, run) == {"a"}
    rows = queue.list_bridge_messages(run)[0][1]["comity/table"]
    assert [(row["step"], row["outcome"]) for row in rows] == [
        ("a", "execute"),
        ("b", "refuse (foreseen)"),
        ("c", "execute (foreseen)"),
    ]


def test_predicted_deferral_does_not_hold_run(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["b"] = decide_defer
    run = submit_and_poll(queue, "a", "b")
    assert list(queue.launched_run_ids) == [run]


def make_subset_decider(*slots: tuple[str, str]) -> Any:
    def decide(request: Any) -> Any:
        response = decide_execute(request)
        outputs = [
            output
            for output in response.outputs
            if (output.asset.partition("/")[2], output.partition) in slots
        ]
        return replace(response, outcome="restrict", outputs=outputs)

    return decide


def test_partition_range_is_split_into_permitted_subranges(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["days"] = [
        make_subset_decider(("days", "mon"), ("days", "wed"), ("days", "thu")),
        decide_execute,
    ]
    run = submit_and_poll(queue, "days", partition="mon", last="thu")
    first, second = get_narrowed_runs(queue, run)
    tags = queue.get_run(first).tags
    assert (tags["dagster/partition"], "dagster/asset_partition_range_start" in tags) == ("mon", False)
    tags = queue.get_run(second).tags
    partition_range = tuple(tags[f"dagster/asset_partition_range_{end}"] for end in ("start", "end"))
    assert partition_range == ("wed", "thu")
    queue.run_daemon_iterations()
    assert sorted(queue.launched_run_ids) == sorted([first, second])
    requested_partitions = [
        [output.partition for output in request.steps[0].outputs] for request in node.launches
    ]
    assert sorted(requested_partitions) == [["mon"], ["mon", "tue", "wed", "thu"], ["wed", "thu"]]


@pytest.mark.quick
def test_two_dimensional_partition_range_is_split_into_permitted_subranges(
    tmp_path: Path, node: FakeNode
) -> None:
    """Dagster takes `mon|north` to `wed|west` for three days of two places: `tue|east` would be lost."""
    all_partitions = [f"{day}|{site}" for day in ("mon", "tue", "wed") for site in ("east", "north", "west")]
    expected = [key for key in all_partitions if key not in ("mon|east", "wed|north")]
    node.set_governed_patterns("*/places")
    node.decisions["places"] = [make_subset_decider(*(("places", key) for key in expected)), decide_execute]
    with open_launch_queue(tmp_path, node) as queue:
        run = submit_and_poll(queue, "places", partition=all_partitions[0], last=all_partitions[-1])
        runs = get_narrowed_runs(queue, run)
        queue.run_daemon_iterations()
        assert sorted(queue.launched_run_ids) == sorted(runs)
        requested_partitions = [
            [output.partition for output in request.steps[0].outputs] for request in node.launches[1:]
        ]
        assert sorted(requested_partitions) == [expected[:2], expected[2:5], expected[5:6], expected[6:]]
        tags = queue.get_run(runs[-1]).tags
        partition_tags = {name: tags[f"dagster/partition{name}"] for name in ("", "/day", "/site")}
        assert partition_tags == {"": "wed|west", "/day": "wed", "/site": "west"}


@pytest.mark.quick
def test_partly_permitted_non_subsettable_multi_asset_is_omitted_entirely(
    queue: RunQueue, node: FakeNode
) -> None:
    node.decisions["whole"] = make_subset_decider(("left", ""))
    node.decisions["parts"] = make_subset_decider(("one", ""))
    run = submit_and_poll(queue, "left", "right", "one", "two")
    assert get_selected_assets(queue, run) == {"one"}


def test_narrowed_run_can_be_narrowed_again(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["a"] = decide_refuse
    run = submit_and_poll(queue, "a", "other", "one", "two")
    (child,) = get_narrowed_runs(queue, run)
    node.decisions["other"] = decide_refuse
    queue.run_daemon_iterations()
    (grandchild,) = get_narrowed_runs(queue, child)
    assert grandchild == compute_continuation_id(run, 1)
    assert queue.get_comity_tags(grandchild)["continues"] == run


# Without the queue


def test_deferred_run_fails_with_needs_when_there_is_no_queue(tmp_path: Path, node: FakeNode) -> None:
    node.decisions["a"] = decide_defer
    coordinator = {"module": "dagster._core.run_coordinator", "class": "DefaultRunCoordinator"}
    with open_launch_queue(tmp_path, node, run_coordinator=coordinator) as queue:
        run = queue.submit("a")
        assert queue.get_status(run) == "FAILURE"
        ((message, _),) = queue.list_bridge_messages(run)
        assert message == "Comity: The run is on hold. Waiting for: an approval by health/dpo."


def test_narrowed_run_keeps_ungoverned_steps(queue: RunQueue, node: FakeNode) -> None:
    node.decisions["free"] = decide_ungoverned
    node.decisions["a"] = decide_refuse
    run = submit_and_poll(queue, "a", "free")
    assert get_selected_assets(queue, run) == {"free"}

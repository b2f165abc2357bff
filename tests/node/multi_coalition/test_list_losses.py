"""Tests that an opt-out list that loses entries stops the steps that are filtered with it, until that is confirmed."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable
from contextlib import closing
from typing import Any

import pyarrow as pa
import pytest

from agents import create_agent, create_query_member
from comity.node.client import NodeClient, OutputSpec, RoleForbiddenError
from comity.node.client.list_loss_schemas import ListConfirmationRequest
from comity.node.client.step_schemas import ProjectPolicyFiles
from comity.node.client.subject_client import confirm_list_loss, fetch_list_losses
from comity.node.node_dir.node_directory import NodeDirectory
from comity.steps.lifecycle.errors import StepError
from comity.steps.lifecycle.staged_output import StagedOutput
from comity.steps.lifecycle.step_lifecycle import StepLifecycle
from comity.steps.node_access.retrying_client import RetryingClient
from comity.steps.storage.declared_columns import DeclaredColumns
from comity.steps.storage.files.store import Files
from comity.steps.storage.interfaces import AssetPartition
from command_line import run_comity
from pooling_study import build_pooling_policy, build_visits_table, create_pooling_study, offer_table
from study_coalitions import (
    INSTITUTE,
    NORTH,
    StudyHarness,
    StudyMember,
    back_up_node,
    build_asset_rule,
    build_policy_toml,
    create_clinic_and_institute,
    prune_decisions,
    restore_node,
    wait_until_truthy,
)

pytestmark = pytest.mark.slow_file

POLICY = build_policy_toml({"*/**": "internal"})
STOPPED = "list_loss_unconfirmed"


def build_rule(asset: str = "released", code: str = "without_listed", more: str = "") -> str:
    obligation = f"{code}(column=patient_id, list=people{more})"
    return build_asset_rule(asset, f'@mode("restrict") @reason("consent") @obliges("{obligation}")')


def create_clinic(
    harness: StudyHarness, rules: str = "", policy: str = POLICY, **settings: Any
) -> StudyMember:
    clinic = create_query_member(harness, NORTH, **settings)
    harness.create_coalition("home", [clinic], policy, rules or build_rule() + build_rule("second"))
    return clinic


class Step:
    """A step that has its permit, and that collects the warnings about the list."""

    def __init__(self, member: StudyMember, asset: str, **changes: Any) -> None:
        self.member = member
        self.asset = asset
        self.warnings = []
        request = member.build_step_request(
            [OutputSpec(asset, columns=["patient_id"], reversible=True)], **changes
        )
        client = RetryingClient(member.bridge, 0.0, notify=self.warnings.append)
        self.lifecycle = StepLifecycle(
            client, request, client.submit_step(request), sealable_assets={f"{NORTH}/{asset}"}
        )
        self.store = Files(member.home / ("../previews" if changes else "data"), versions=0)

    def start(self) -> Step:
        self.lifecycle.start(
            self.lifecycle.response.outputs,
            input_kinds=self.lifecycle.classify_inputs(unread="unhashed"),
            has_read=False,
        )
        return self

    def write(self, numbers: Iterable[int] = range(200), subject: str = "") -> bool:
        """Write the people with the given numbers, and return whether the step warned about the list."""
        ids = pa.array([f"zq-east-{number}" for number in numbers], pa.string())
        tables = {AssetPartition((self.asset,)): pa.table({"patient_id": ids})}
        declared = DeclaredColumns(subject=subject)
        with closing(StagedOutput(self.lifecycle, self.store, tables, lambda _: declared)) as output:
            output.write()
        assert "zq-" not in str(self.warnings)
        return any("confirm-list" in warning for warning in self.warnings)


def write_list(member: StudyMember, numbers: Iterable[int], **changes: Any) -> bool:
    return Step(member, "people", **changes).start().write(numbers, "patient_id")


def export(member: StudyMember, asset: str = "released", **changes: Any) -> bool:
    """Try to write an export, and return whether a loss stopped it."""
    step = Step(member, asset, **changes)
    try:
        step.start()
    except StepError as exc:
        if exc.codes != [STOPPED]:
            raise
        return True
    assert not step.write()
    return False


def list_losses(member: StudyMember) -> list[tuple[int, int]]:
    return [(loss.lost, loss.earlier_entries) for loss in fetch_list_losses(member.reader())]


def list_problems(member: StudyMember, coalition: str = "") -> list[Any]:
    return [
        problem
        for problem in member.reader(coalition).get_status()["problems"]
        if problem["check"] == "lists"
    ]


def confirm(member: StudyMember, command: str = "", status: int = 0) -> Any:
    """Run the printed command as it is."""
    command = command or fetch_list_losses(member.reader())[0].command
    return run_comity(*shlex.split(command)[1:], "--json", status=status).json


@pytest.mark.quick
def test_exports_are_stopped_until_the_loss_is_confirmed(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    assert not write_list(clinic, range(20))
    assert not export(clinic)
    for _ in range(2):
        assert write_list(clinic, ())
        assert export(clinic)
    assert export(clinic, "second")
    (problem,) = list_problems(clinic)
    (unconfirmed_list,) = clinic.comity("policy", "confirm-list", "people", status=1)["unconfirmed"]
    assert (unconfirmed_list["lost"], unconfirmed_list["command"]) == (20, problem["command"])
    for client in (clinic.bridge, NodeClient.from_directory(clinic.home, "reader")):
        with pytest.raises(RoleForbiddenError):
            confirm_list_loss(client, ListConfirmationRequest("people", unconfirmed_list["change"]))

    assert confirm(clinic, problem["command"])["confirmed"] == [unconfirmed_list]
    assert not any((write_list(clinic, ()), export(clinic), list_problems(clinic)))
    assert clinic.comity("policy", "confirm-list")["unconfirmed"] == []
    assert confirm(clinic, problem["command"], status=1)["error"]["code"] == "not_found"


def test_loss_before_the_first_export_is_noticed(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    assert not write_list(clinic, range(40))
    assert write_list(clinic, range(5))
    assert export(clinic)
    assert list_losses(clinic) == [(35, 40)]
    assert not any((write_list(clinic, range(40)), export(clinic), list_losses(clinic)))


def test_threshold_counts_the_entries_that_are_missing(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    for before, after, expected in (
        (range(1), (), [(1, 1)]),
        (range(1), range(1, 2), []),
        (range(2), range(1), []),
        (range(3), range(1), [(2, 3)]),
        (range(20), range(18), []),
        (range(19), range(17), [(2, 19)]),
        (range(30), range(100, 200), [(30, 30)]),
    ):
        if write_list(clinic, before):
            confirm(clinic)
        assert not export(clinic)
        assert write_list(clinic, after) == export(clinic) == bool(expected)
        assert list_losses(clinic) == expected


@pytest.mark.parametrize("versions_before", [1, 2, 3])
def test_loss_counts_from_before_the_filter_was_published(
    study_harness: StudyHarness, versions_before: int
) -> None:
    clinic = create_clinic(study_harness, build_rule("other", "only_listed").replace("people", "consents"))
    for number, entries in enumerate((range(7), range(8), ()), 1):
        write_list(clinic, entries)
        if number == versions_before:
            study_harness.change_policy("home", [clinic], POLICY, build_rule())
            assert list_losses(clinic) == ([] if entries else [(8, 8)])
    assert export(clinic)
    assert list_losses(clinic) == [(8, 8)]
    assert not any((write_list(clinic, range(8)), export(clinic)))


def test_entries_that_no_export_has_used_yet_are_protected(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(20))
    export(clinic)
    running_step = Step(clinic, "second").start()
    write_list(clinic, range(40))
    running_step.write()
    assert not write_list(clinic, range(37))
    assert write_list(clinic, range(34))
    assert export(clinic)
    assert list_losses(clinic) == [(6, 40)]


def test_correcting_a_retyped_list_needs_no_confirmation(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    # These people aren't in the export, which would otherwise be refused for the different zeros.
    padded = [f"{number:05}" for number in range(500, 505)]
    write_list(clinic, padded)
    export(clinic)
    assert write_list(clinic, range(500, 505))
    assert export(clinic)
    assert not any((write_list(clinic, padded), export(clinic), list_problems(clinic)))


def build_limits_policy(settings: str) -> str:
    return build_policy_toml({"*/people": f"internal\n{settings}", "*/**": "internal"})


def test_policy_sets_the_share_that_a_list_may_lose(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    for share, after, is_stopped in (
        ("50%", range(10), False),
        ("50%", range(9), True),
        ("100%", range(1), False),
        ("100%", (), True),
        ("0%", range(19), True),
    ):
        write_list(clinic, range(20))
        policy = build_limits_policy(f'max_loss = "{share}"')
        study_harness.change_policy("home", [clinic], policy, build_rule())
        assert write_list(clinic, after) == export(clinic) == is_stopped


def test_one_coalition_cannot_loosen_the_limit_of_another(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness, build_rule())
    institute = study_harness.member(INSTITUTE)
    lenient = build_policy_toml({"*/people": 'internal\nmax_loss = "90%"', "*/second": "internal"})
    study_harness.create_coalition("study", [clinic, institute], lenient, build_rule("second"))
    write_list(clinic, range(20))
    assert write_list(clinic, range(12))
    study_harness.change_policy("home", [clinic], build_limits_policy('max_loss = "50%"'), build_rule())
    assert list_losses(clinic) == []
    assert write_list(clinic, range(9))


def test_each_export_has_its_own_baseline(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(100))
    export(clinic)
    assert not write_list(clinic, range(95))
    assert not write_list(clinic, range(91))
    assert not export(clinic, "second")
    # A run that fails before it writes has not used the list.
    Step(clinic, "released").start()
    assert write_list(clinic, range(87))
    assert list_losses(clinic) == [(13, 100)]
    assert not write_list(clinic, range(400))
    assert not any((export(clinic), list_problems(clinic)))


def test_confirmation_covers_only_the_loss_that_was_shown(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(100))
    export(clinic)
    running_step = Step(clinic, "second").start()
    write_list(clinic, range(40))
    (seen,) = fetch_list_losses(clinic.reader())
    write_list(clinic, range(39))
    assert confirm(clinic, seen.command, status=1)["error"]["code"] == STOPPED
    write_list(clinic, [*range(40), 500])
    confirm(clinic, seen.command)
    running_step.write()
    assert list_losses(clinic) == []
    assert write_list(clinic, ())
    assert confirm(clinic, seen.command, status=1)["error"]["code"] == STOPPED


def test_loss_stops_exports_and_agents_before_they_write(study_harness: StudyHarness) -> None:
    rules = build_rule(more=", within_days=30") + build_rule("_extracts/*/patients")
    clinic = create_clinic(study_harness, rules)
    agent = create_agent(clinic)
    sql = "SELECT count(*) FROM patients"
    write_list(clinic, range(20))
    export(clinic, "patients")
    assert agent.query_rows(sql) == [(180,)]
    assert write_list(clinic, ())
    assert STOPPED in str(result := agent.call_tool("query", sql=sql))
    assert (result["rows"], str(clinic.home) in str(result), "20 entries" in str(result)) == (
        [],
        False,
        False,
    )
    with pytest.raises(StepError) as caught:
        Step(clinic, "released").start()
    assert (caught.value.codes, list((clinic.home / "data").glob("released*"))) == ([STOPPED], [])
    assert list_problems(clinic)[0]["command"] in str(caught.value)
    confirm(clinic)
    assert not export(clinic)
    assert agent.query_rows(sql) == [(200,)]

    NodeDirectory(clinic.home).list_baselines.write_text("{")
    write_list(clinic, range(1))
    assert "list_unusable" in str(result := agent.call_tool("query", sql=sql))
    assert (result["rows"], str(clinic.home) in str(result)) == ([], False)


def list_stored_warnings(member: StudyMember, name: str = "released") -> list[str]:
    return re.findall(r"'code': '(incomplete_list)'", str(member.comity("why", name)))


def mark_as_suspect(member: StudyMember, exports: dict[str, dict[str, list[int]]]) -> None:
    """Store what 0.8.0 did if these generations of exports were written with the list's incomplete version."""
    file = NodeDirectory(member.home).list_baselines
    histories = json.loads(file.read_text())
    history = histories[f"{NORTH}/people"]
    history["incomplete"][-1]["exports"] = {f"{NORTH}/{name}": keys for name, keys in exports.items()}
    histories[f"{NORTH}/people"] = {key: history[key] for key in ("baselines", "confirmed", "incomplete")}
    file.write_text(json.dumps(histories))


def is_read_refused(member: StudyMember, asset: str) -> bool:
    return STOPPED in [cause.code for cause in member.step("upload", asset).causes]


def test_step_that_reads_a_suspect_export_is_refused(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(20))
    export(clinic)
    write_list(clinic, ())
    assert not is_read_refused(clinic, "released")
    mark_as_suspect(clinic, {"released": {"": [1]}})
    for entries in ((), range(20)):
        write_list(clinic, entries)
        refused = clinic.step("upload", "released")
        assert (refused.outcome, [cause.code for cause in refused.causes]) == ("refuse", [STOPPED])
    for output in ("released", "people"):
        assert clinic.step(output, "released").outcome != "refuse"
    export(clinic)
    allowed = clinic.step("upload", "released")
    assert (allowed.outcome != "refuse", allowed.warnings, list_problems(clinic)) == (True, [], [])


def test_export_stays_suspect_after_the_list_is_restored(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(20))
    export(clinic)
    export(clinic, "second")
    write_list(clinic, ())
    mark_as_suspect(clinic, {"released": {"": [1]}, "second": {"": [1]}})
    assert not write_list(clinic, range(20))
    assert [loss.exports for loss in fetch_list_losses(clinic.reader())] == [
        [f"{NORTH}/released", f"{NORTH}/second"]
    ]
    assert is_read_refused(clinic, "released")
    assert list_stored_warnings(clinic)

    export(clinic)
    assert not any((is_read_refused(clinic, "released"), list_stored_warnings(clinic)))
    # Confirming a different loss doesn't clear the other export.
    write_list(clinic, range(5))
    confirm(clinic)
    assert is_read_refused(clinic, "second")
    (problem,) = list_problems(clinic)
    assert confirm(clinic, problem["command"])["confirmed"][0]["exports"] == [f"{NORTH}/second"]
    assert not any((is_read_refused(clinic, "second"), list_problems(clinic)))


def test_suspect_export_is_tracked_per_partition(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)

    def write_partitions(*keys: str) -> None:
        outputs = [
            OutputSpec("released", partition=key, columns=["patient_id"], reversible=True) for key in keys
        ]
        request = clinic.build_step_request(outputs)
        client = RetryingClient(clinic.bridge, 0.0)
        lifecycle = StepLifecycle(client, request, client.submit_step(request))
        lifecycle.start(
            lifecycle.response.outputs,
            input_kinds=lifecycle.classify_inputs(unread="unhashed"),
            has_read=False,
        )
        tables = {AssetPartition(("released",), key): pa.table({"patient_id": ["zq-east-1"]}) for key in keys}
        store = Files(clinic.home / "../data", versions=0)
        with closing(StagedOutput(lifecycle, store, tables, lambda _: DeclaredColumns())) as output:
            output.write()

    write_list(clinic, range(20))
    write_partitions("a", "b", "c", "d")
    write_list(clinic, ())
    mark_as_suspect(clinic, {"released": {key: [1] for key in "bcd"}})
    write_list(clinic, range(20))
    write_partitions("b")
    assert [key for key in "abcd" if is_read_refused(clinic, f"released@{key}")] == ["c", "d"]


@pytest.mark.parametrize("remaining", [0, 10])
def test_step_with_an_earlier_permit_cannot_use_the_replaced_version(
    study_harness: StudyHarness, remaining: int
) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(10))
    export(clinic)
    write_list(clinic, range(20))
    write_list(clinic, range(remaining))
    waiting = Step(clinic, "second")
    write_list(clinic, range(21))
    # This replaces the only baseline that is older than the incomplete version.
    assert not export(clinic)
    with pytest.raises(StepError) as caught:
        waiting.start()
    assert caught.value.codes == [STOPPED]

    # Entries that were added since the permit are not a loss.
    running_step = Step(clinic, "released").start()
    write_list(clinic, range(60))
    assert not any((running_step.write(), export(clinic, "second")))


def test_loss_survives_restart_pruning_restore_and_a_deleted_index(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, build_rule())
    write_list(north, range(20))
    (index,) = (north.home / "subjects").iterdir()
    export(north)
    write_list(north, range(5))
    export(north)
    north.step("unused")
    prune_decisions(study_harness, north)
    assert list_losses(north) == [(15, 20)]
    restore_node(study_harness, north, back_up_node(north))
    north.comity("node", "restore", "--confirm")
    assert write_list(north, range(5))
    assert list_problems(north, "home") == list_problems(north, "study") != []
    findings = run_comity("node", "doctor", "--home", north.home, "--json", status=None).json["checks"]
    assert {finding["verdict"] for finding in findings if finding["check"] == "lists"} == {"warning"}

    index.unlink()
    assert [loss.is_compared for loss in fetch_list_losses(north.reader())] == [False]
    confirm(north)
    assert list_problems(north, "study") == []


def test_list_can_be_compared_if_the_index_of_its_previous_version_is_gone(
    study_harness: StudyHarness,
) -> None:
    clinic = create_clinic(study_harness)
    write_list(clinic, range(20))
    export(clinic)
    (used,) = (clinic.home / "subjects").iterdir()
    write_list(clinic, range(21))
    (newer,) = set((clinic.home / "subjects").iterdir()) - {used}
    newer.unlink()
    assert not write_list(clinic, range(22))


def test_corrupted_baselines_stop_steps_and_are_rebuilt_from_records(study_harness: StudyHarness) -> None:
    north, _ = create_clinic_and_institute(study_harness, build_rule())
    write_list(north, range(30))
    export(north)
    write_list(north, range(28))
    file = NodeDirectory(north.home).list_baselines
    file.write_text("{")
    assert [problem["verdict"] for problem in list_problems(north, "home")] == ["wrong"]
    with pytest.raises(StepError) as caught:
        export(north)
    assert caught.value.codes == ["list_unusable"]
    assert [cause.code for cause in north.step("upload", "released").causes] == ["list_unusable"]
    assert north.step("unrelated", "people").outcome != "refuse"
    file.unlink()
    assert write_list(north, range(12))
    assert list_losses(north) == [(18, 30)]


def test_previews_change_nothing_in_production(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness)
    preview = {"credential": "preview/pr-1"}
    clinic.comity("preview", "start", "pr-1", "--class", "data-steward")
    write_list(clinic, range(100))
    export(clinic)
    write_list(clinic, range(92))
    assert not export(clinic, **preview)
    assert write_list(clinic, range(85))
    assert export(clinic, **preview)
    write_list(clinic, range(100))
    assert not any((write_list(clinic, (), **preview), export(clinic, **preview), export(clinic)))
    assert list_losses(clinic) == []


def test_loss_follows_policy_changes_audit_mode_and_rollbacks(study_harness: StudyHarness) -> None:
    clinic = create_clinic(study_harness, build_rule(), 'sealed = ["internal"]\n' + POLICY)
    back_up_node(clinic)
    write_list(clinic, range(20))
    export(clinic)
    assert write_list(clinic, ())
    clinic.comity("audit-mode", "start", "**")
    assert list_losses(clinic) == [(20, 20)]
    clinic.comity("audit-mode", "end", "**")
    assert write_list(clinic, ())

    study_harness.change_policy("home", [clinic], POLICY, build_rule(code="only_listed"))
    assert not any((write_list(clinic, ()), export(clinic), list_problems(clinic)))
    study_harness.change_policy("home", [clinic], POLICY, build_rule())
    assert export(clinic)
    assert not write_list(clinic, range(20))
    clinic.comity("invalidate", "people")
    wait_until_truthy(lambda: list_losses(clinic) == [(20, 20)])


def test_pooled_query_counts_as_a_use_and_is_stopped(study_harness: StudyHarness) -> None:
    home_policy = build_policy_toml(
        {"*/visits": 'health\nwithout_listed = { patient_id = "people" }', "*/people": "internal"}
    )
    institute, north, _ = create_pooling_study(study_harness, build_pooling_policy("visits"), home_policy)
    write_list(north, range(20))
    offer_table(north, institute, "visits", build_visits_table(east=60))
    sql = "SELECT count(DISTINCT patient_id) AS patients FROM visits"
    assert institute.comity("pool", sql, "--wait", 30)["rows"][0]["patients"] == 40
    assert write_list(north, ())
    output = institute.run_for_output("pool", sql, "--wait", 5, status=None)
    assert (f"{NORTH} has declined" in output, "people" in output) == (True, False)
    confirm(north)
    assert institute.comity("pool", sql, "--wait", 30)["rows"][0]["patients"] == 60


def test_publishing_shows_limits_and_needs_consent_to_loosen_them(
    study_harness: StudyHarness, tmp_path
) -> None:
    def build_policy(settings: str) -> str:
        entries = {"*/people": f"internal\n{settings}", "*/released": f"internal\n{filtered}"}
        return build_policy_toml(entries).partition("\n")[2]

    def publish(settings: str, *options: str, status: int = 0) -> str:
        file.write_text(build_policy(settings))
        return clinic.run_for_output("policy", "publish", "--policy", file, *options, status=status)

    filtered = 'without_listed = { patient_id = "people" }'
    file = tmp_path / "policy.toml"
    clinic = create_clinic(study_harness)
    publish("", "--accept-loss")
    write_list(clinic, range(20))
    assert "max_age" in publish('max_age = "1s"')
    assert "max_age: 1s" in clinic.run_for_output("coalition", "show")
    (problem,) = wait_until_truthy(lambda: list_problems(clinic))
    assert (problem["about"], "max_age" in problem["sentence"]) == ("people", True)

    assert "max_age" in publish("", status=2)
    assert "max_loss" in publish('max_age = "1s"\nmax_loss = "50%"', status=2)
    publish("", "--accept-loss")
    assert list_problems(clinic) == []

    # An unpublished limit stops the steps that it would apply to.
    edited = [ProjectPolicyFiles("policy.toml", {"policy.toml": build_policy('max_age = "26h"')})]
    assert [cause.code for cause in clinic.step("released", policies=edited).causes] == [
        "rules_not_published"
    ]

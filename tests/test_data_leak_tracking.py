"""Tests for data leaks by tracking marker values through real nodes and small real stores.

A Hypothesis state machine drives all components together. A run continues after a finding and reports each kind of
finding once, with the operations that led to it. Shrinking is disabled because setting up a deployment takes seconds.
The operations and the oracle are in `support/data_flow`. When you add a component to Comity, add its operations there
and an episode (a sequence of operations) here. `test_data_leak_exploration.py` generates its episodes instead.

Only the nightly workflow runs episodes that differ each time. To run those for 30 minutes, starting with seed 7:

    COMITY_MINUTES=30 COMITY_SEED=7 scripts/test tests/test_data_leak_tracking.py -k random -n0 -s

With `COMITY_THOROUGH=1`, each of the two state machines of the first test also runs for half an hour.
"""

from __future__ import annotations

import faulthandler
import itertools
import os
import random
import time
import traceback
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from dagster_databases import close_databases, speed_up_dagster_databases
from data_flow.approval_operations import ApprovalOperations, draw_approval_episode
from data_flow.claim_operations import ClaimOperations
from data_flow.deployment import STUDY
from data_flow.export_episodes import EXPORT_EPISODES, EXPORT_EXERCISES
from data_flow.export_operations import ExportOperations
from data_flow.operations import STATEMENTS, TABLES
from data_flow.oracle import PEOPLE, SPELLINGS, Rules, format_findings
from data_flow.relation_operations import RelationOperations
from data_flow.stores import ASSET_VARIANTS, SHARED_VARIANTS
from data_flow.table_episodes import FIXED_EPISODES, draw_episodes
from data_flow.view_operations import ViewOperations
from dbt_locations import use_forked_dbt
from in_process_nodes import create_short_temp_dir

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("leaks"),
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]
THOROUGH_S = float(os.environ.get("COMITY_THOROUGH_S", "1800"))
MINUTES = float(os.environ.get("COMITY_MINUTES", "0"))
FIRST_SEED = int(os.environ.get("COMITY_SEED", "1"))

ways = st.sampled_from(list(ASSET_VARIANTS))
statements = st.sampled_from(list(STATEMENTS))
scripts = st.sampled_from([name for name, variant in ASSET_VARIANTS.items() if variant.runner == "script"])
tables = st.sampled_from([*TABLES, "people", "people", "files"])
rules = st.builds(
    Rules,
    email=st.sampled_from(["rule", "", "columns"]),
    pseudonym=st.sampled_from(["", "name", "class"]),
    listed=st.booleans(),
    agents=st.booleans(),
    wildcard=st.booleans(),
    closed=st.sampled_from(["", "", "careful", "hasty"]),
)


def draw_operation(name, *arguments):
    """An operation, with arguments that are drawn."""
    return st.tuples(st.just(name), *arguments)


def surround_with_uses(*changes):
    """Faults show where something changes between two uses. So a change stands between the same use, done twice."""
    return st.builds(lambda use, between: [use, *between, use], uses, st.tuples(*changes))


def build_rule_change_sequence(source, changed):
    return [("make", source), ("change_rules", changed), ("make", source), ("make", f"from_{source}")]


persons = st.sampled_from(PEOPLE)
spellings = st.sampled_from(list(SPELLINGS))
query = draw_operation("query", tables, statements)
new_rules = draw_operation("change_rules", rules)
new_list = draw_operation("change_list", st.sets(persons, max_size=3), spellings)
suspend = draw_operation("suspend")
resume = draw_operation("resume")
uses = st.one_of(draw_operation("make", ways), query, draw_operation("agent_makes", tables, statements))
EPISODES = [
    # The first example of Hypothesis has only this one, and so starts no node.
    st.just(()),
    st.tuples(
        new_rules, draw_operation("make", ways), draw_operation("make", ways), draw_operation("make", ways)
    ),
    st.builds(
        build_rule_change_sequence,
        st.sampled_from(["files", "lake", "script", "query", "in_engine", "delta"]),
        rules,
    ),
    surround_with_uses(new_rules),
    surround_with_uses(new_list),
    surround_with_uses(draw_operation("change_people", st.sets(persons, min_size=4))),
    st.tuples(draw_operation("join", st.sampled_from(["files", "csv"])), draw_operation("guess", persons)),
    st.tuples(suspend, query, resume, query),
    st.tuples(new_rules, draw_operation("preview")),
    st.tuples(
        draw_operation("make", st.sampled_from(["command", "files", "arrow", "appended"]), st.integers(1, 16))
    ),
    st.tuples(
        new_rules,
        new_list,
        draw_operation("make", scripts),
        draw_operation("make", scripts, st.integers(1, 16)),
        uses,
    ),
    st.tuples(draw_operation("back_up")),
    st.tuples(new_list, draw_operation("restore"), uses, draw_operation("settle"), uses),
    st.tuples(suspend, draw_operation("restore"), query, draw_operation("settle"), query, resume),
    st.tuples(
        new_rules,
        draw_operation("agent_makes", tables, statements),
        draw_operation("query", st.just("made"), statements),
    ),
    st.tuples(
        new_rules,
        draw_operation("make", st.sampled_from(["renamed", "script_renamed"]), st.integers(1, 24)),
        uses,
    ),
    st.tuples(new_rules, draw_operation("make_as_workload", ways), uses),
    st.tuples(draw_operation("report")),
    st.tuples(
        draw_operation("make", st.just("delta")),
        new_rules,
        draw_operation("prune_lake"),
        draw_operation("replace_analyzed"),
    ),
]
study_rules = st.builds(Rules, st.sampled_from(["rule", ""]), st.sampled_from(["", "name"]))
STUDY_EPISODE = st.tuples(
    draw_operation("change_rules", study_rules, st.just(STUDY)),
    uses,
    draw_operation("make", st.just("files")),
    draw_operation("partner_reads"),
)
make_files = draw_operation("make", st.just("files"))
readers = st.sampled_from(["dagster", "script"])
exchange_failure = draw_operation("exchange_fails")
exchange_recovery = draw_operation("exchange_returns")
retry = draw_operation("retry", readers)
approval_change = draw_operation(
    "change_rules", rules.map(lambda drawn_rules: replace(drawn_rules, approval=True))
)
changes = st.one_of(
    new_rules,
    draw_operation("change_rules", study_rules, st.just(STUDY)),
    draw_operation("invalidate"),
    new_list,
    draw_operation("withdraw_approval"),
)
WITH_COPIES = [
    st.tuples(
        exchange_failure, make_files, exchange_recovery, draw_operation("retry", readers, st.just(True))
    ),
    st.tuples(
        new_rules,
        exchange_failure,
        make_files,
        changes,
        exchange_recovery,
        retry,
        draw_operation("partner_reads"),
    ),
    st.tuples(
        exchange_failure,
        make_files,
        draw_operation("back_up"),
        new_list,
        draw_operation("restore"),
        exchange_recovery,
        retry,
        draw_operation("settle"),
        retry,
    ),
    st.tuples(
        approval_change,
        draw_operation("withdraw_approval"),
        make_files,
        draw_operation("approve"),
        changes,
        retry,
        make_files,
    ),
    st.sampled_from(SHARED_VARIANTS).flatmap(
        lambda name: st.tuples(
            draw_operation("make", st.just(name)), changes, draw_operation("fetch", st.just(name))
        )
    ),
]
ONE_LINE_RULES = Rules(email="rule", pseudonym="name", lines=True)
CLOSED = Rules(closed="careful")
EXPORTS = [
    ("change_list", {0}, "as it is"),
    ("change_rules", replace(CLOSED, listed=True, lines=True)),
    *(("make", name) for name, variant in ASSET_VARIANTS.items() if not variant.appends),
    ("rename_export",),
    ("make", "files", 6),
    ("without_dagster", "make", "dbt_union", 6),
    ("without_dagster", "make_as_workload", "dbt_union"),
    ("make_as_workload", "command"),
    ("make_as_workload", "files", 6),
    ("agent_makes", "people", "whole row"),
    ("preview",),
    ("renew",),
    ("back_up",),
    ("change_rules", Rules(email="rule", lines=True)),
    ("make", "dbt_view"),
    ("change_rules", Rules(closed="hasty")),
    *(
        ("make", name)
        for name in ("files", "merged", "renamed", "script_renamed", "query", "command", "dbt_json")
    ),
    ("agent_makes", "people", "whole row"),
    ("restore",),
    ("settle",),
    ("make_as_workload", "script_renamed"),
    ("make", "files"),
    ("rename_export",),
    ("change_list", set(), "as it is"),
]
"""Closed exports in each way, with a list of persons, a kill, an agent, a preview and a restore."""
RENAMING = [("make", name) for name in ("renamed", "renamed_theirs", "renamed_before", "script_renamed")]
POOLING = [("change_rules", Rules(pseudonym="name", listed=True, agents=True)), ("pool",)]
SHARING = [
    ("change_rules", Rules(email="rule", pseudonym="name", listed=True)),
    *(step for name in SHARED_VARIANTS[1:] for step in (("make", name), ("fetch", name, True))),
    ("make_as_workload", "renamed_theirs"),
    ("fetch", "renamed_theirs", True),
    ("change_rules", CLOSED),
    ("upload_directly",),
    ("make", "files"),
    ("fetch", "files", True),
    ("back_up",),
]
"""Each kind of store gives the node its file, under rules that withhold a column, ids and a person."""
LATE_COPIES = [
    *(
        step
        for change in (
            Rules(pseudonym="name"),
            Rules(email="columns"),
            Rules(listed=True),
            ONE_LINE_RULES,
            CLOSED,
            None,
        )
        for step in (
            ("change_rules", Rules()),
            ("exchange_fails",),
            ("make", "files"),
            ("change_rules", change) if change else ("invalidate",),
            ("exchange_returns",),
            ("retry", "script"),
            ("fetch", "files"),
        )
    ),
    ("change_rules", Rules(approval=True)),
    ("make", "files"),
    ("fetch", "files"),
    ("approve",),
    ("retry", "script", True),
    ("fetch", "files", True),
]
"""One deployment with a study begins with each way in which a copy can be late."""
ENGINE_OPERATIONS = [
    *(
        ("make", name)
        for name in ("query", "from_query", "script_query", "delta", "from_delta", "spark")
        if name in ASSET_VARIANTS
    ),
    ("change_rules", Rules()),
    ("make", "in_engine"),
    ("make", "from_in_engine"),
    ("change_rules", Rules(email="rule")),
    *(("make", name) for name in ("in_engine", "delta", "query")),
    ("prune_lake",),
    ("make", "from_delta"),
    ("replace_analyzed",),
    ("change_rules", Rules()),
    ("make", "files"),
    ("change_rules", ONE_LINE_RULES),
    ("query", "files", "all"),
    ("make", "files"),
    ("query", "files", "all"),
    ("make", "query"),
    ("change_rules", Rules(email="rule", pseudonym="name")),
    *RENAMING,
]
"""Comity may refuse these ways under many rules. So one deployment begins with rules under which each of them works."""


class AllOperations(
    ApprovalOperations, ExportOperations, ClaimOperations, ViewOperations, RelationOperations
):
    """The operations of all modules, on one deployment."""

    def clean_up(self):
        """End audit mode, which a restore may have brought back, and confirm any change to the list."""
        self.end_audit_mode()
        self.confirm_list()


class Clinic(RuleBasedStateMachine):
    """It has one rule, because Hypothesis leaves out many of several rules in each example, and CI has time for one."""

    def __init__(self, coalitions, findings, counts):
        super().__init__()
        self.stack = ExitStack()
        self.episodes = st.one_of(*EPISODES, *[STUDY_EPISODE, *WITH_COPIES] * (coalitions - 1))
        self.operations = AllOperations(
            self.stack.enter_context(create_short_temp_dir()), coalitions, findings, counts
        )
        self.opening = (
            []
            if counts
            else [*ENGINE_OPERATIONS, *EXPORTS]
            if coalitions == 1
            else [("change_list", {0}, "as it is"), *RENAMING, *POOLING, *SHARING, *LATE_COPIES]
        )
        self.stack.callback(self.operations.deployment.close)

    @rule(data=st.data())
    def episode(self, data):
        for operation in data.draw(self.episodes):
            if not self.operations.oracle.trail:
                self.operations.do("begin")
                for opening_operation in self.opening:
                    self.operations.do(*opening_operation)
            self.operations.do(*operation)

    def teardown(self):
        with self.stack:
            if self.operations.oracle.trail:
                if STUDY in self.operations.deployment.coalitions:
                    # It comes last, because most ways of writing are refused under its rule.
                    self.operations.do("settle")
                    self.operations.do("end_period")
                    self.operations.do("approve_results")
                self.operations.do("report")
                self.operations.do("end")
                if STUDY in self.operations.deployment.coalitions:
                    # The other operations read the stores without Comity.
                    self.operations.do("settle")
                    self.operations.do("seal")
                    self.operations.do("carry")
                    self.operations.do("withdraw_crossing")


class RandomClinic(Clinic):
    """Skips the opening, and makes three in four episodes change stored data. It does nothing after `deadline`."""

    def __init__(self, coalitions, findings, counts, deadline, rng):
        super().__init__(coalitions, findings, counts)
        self.deadline = deadline
        self.generator = rng

    @rule(data=st.data())
    def episode(self, data):
        operations = list(data.draw(self.episodes))
        if not operations or time.monotonic() > self.deadline:
            return
        if not self.operations.oracle.trail:
            self.operations.do("begin")
        earlier_findings = set(self.operations.oracle.findings)
        operations += draw_episodes(self.generator, self.operations.deployment.members, 3)
        for operation in [*operations, ("clean_up",)]:
            with self._report_exceptions(operation[0]):
                self.operations.do(*operation)
        self.operations.counts["episodes"] += 4
        self._print_progress(earlier_findings)

    def _print_progress(self, earlier_findings):
        """Print the number of episodes and any new findings, so that nobody has to wait for the end of a long run."""
        new = {
            key: value
            for key, value in self.operations.oracle.findings.items()
            if key not in earlier_findings
        }
        print(f"episodes: {self.operations.counts['episodes']}", format_findings(new), flush=True)  # noqa: T201

    def teardown(self):
        with self._report_exceptions("teardown"):
            super().teardown()

    @contextmanager
    def _report_exceptions(self, location):
        """Turn an exception into a finding, so that a long run continues and reports its other findings too."""
        try:
            yield
        except Exception:  # noqa: BLE001
            self.operations.oracle.expect(
                False, "an operation raises", location, traceback.format_exc()[-1500:]
            )


def build_settings(steps):
    return settings(
        max_examples=2,
        stateful_step_count=steps,
        phases=[Phase.generate],
        database=None,
        suppress_health_check=list(HealthCheck),
    )


@pytest.mark.parametrize("coalitions", [1, 2])
def test_no_marker_value_leaks_and_all_records_are_accurate(coalitions, thorough, monkeypatch):
    use_forked_dbt(monkeypatch)
    findings = {}
    counts = Counter()
    ends = time.monotonic() + THOROUGH_S * thorough
    options = build_settings(40 if thorough else 16)
    for number in itertools.count(FIRST_SEED):
        machine = seed(1000 * coalitions + number)(lambda: Clinic(coalitions, findings, counts))
        run_state_machine_as_test(machine, settings=options)
        if time.monotonic() > ends:
            break
    print(f"last seed {number}; done: {dict(sorted(counts.items()))}")  # noqa: T201  for `pytest -s`
    assert not findings, format_findings(findings)
    assert counts.total() > 10
    assert counts["end"]
    assert counts["make as workload"]
    assert coalitions == 1 or min(counts["fetch"], counts["shared file"]) >= len(SHARED_VARIANTS)
    assert (
        counts["pool"] == counts["seal"] == counts["carry"] == counts["withdraw crossing"] == coalitions - 1
        or thorough
    )
    assert coalitions > 1 or all(counts[f"make {step[1]}"] for step in ENGINE_OPERATIONS if step[0] == "make")
    assert coalitions > 1 or (counts["prune lake"] and counts["replace analyzed"] and counts["rename export"])


@pytest.mark.parametrize("coalitions", [1, 2])
def test_records_are_trusted_only_while_they_describe_stored_data(coalitions, monkeypatch):
    use_forked_dbt(monkeypatch)
    findings = {}
    counts = Counter()
    with create_short_temp_dir() as directory:
        operations = AllOperations(directory, coalitions, findings, counts)
        with closing(operations.deployment):
            operations.do("begin")
            for episode in FIXED_EPISODES[coalitions]:
                before = counts.copy()
                for operation in episode.operations:
                    operations.do(*operation)
                missing = set(episode.exercises) - set(counts - before)
                operations.oracle.expect(not missing, "an episode is incomplete", episode.name, missing)
    assert not findings, format_findings(findings)


@pytest.mark.parametrize("coalitions", [1, 2])
def test_export_command_sends_only_permitted_data(coalitions):
    findings = {}
    counts = Counter()
    with create_short_temp_dir() as directory:
        operations = AllOperations(directory, coalitions, findings, counts)
        with closing(operations.deployment):
            for operation in [("begin",), *EXPORT_EPISODES[coalitions]]:
                operations.do(*operation)
    print(f"done: {dict(sorted(counts.items()))}")  # noqa: T201  for `pytest -s`
    assert not findings, format_findings(findings)
    assert [name for name in EXPORT_EXERCISES[coalitions] if not counts[name]] == []


OPT_OUT = [
    ("change_rules", Rules(pseudonym="name", listed=True, days=None)),
    ("change_people", set(PEOPLE) - {0}),
    ("make", "csv"),
    ("change_people", set(PEOPLE)),
    ("exchange_fails",),
    *(("make", name) for name in SHARED_VARIANTS if name != "csv"),
    ("change_list", {0}, "in capitals"),
    ("fetch", "arrow", True),
    ("pass_day",),
    *(("fetch", name, name == "csv") for name in SHARED_VARIANTS),
    ("exchange_returns",),
    ("retry", "script"),
    ("make", "files"),
    ("fetch", "files", True),
]
"""A person opts out who is in every shared table but `csv`, and in a copy that hasn't reached the exchange yet."""


def test_partner_gets_no_person_whose_grace_period_is_over():
    findings = {}
    counts = Counter()
    with create_short_temp_dir() as directory:
        operations = AllOperations(directory, 2, findings, counts)
        with closing(operations.deployment):
            for operation in [("begin",), *OPT_OUT]:
                operations.do(*operation)
    assert not findings, format_findings(findings)
    assert all(counts[f"make {name}"] for name in SHARED_VARIANTS)


APPROVALS = [
    ("require_approvals",),
    *(("ask", name) for name in ("notes", "codes", "count")),
    ("respond", "notes", "decline"),
    ("respond", "count", "approve"),
    *(("wait_for", name) for name in ("count", "notes", "codes")),
    ("ask", "notes"),
    ("respond", "codes", "decline"),
    ("ask", "codes"),
    ("copy_to_draft",),
    ("read_draft",),
    ("check_requests",),
    ("respond", "count", "withdraw"),
    ("ask", "count"),
    ("read_draft",),
    ("check_requests",),
    ("respond", "notes", "approve"),
    ("wait_for", "notes"),
    ("check_requests",),
]
"""A decline, a request served under another's permit, a late decline, a draft, and a withdrawn approval."""


@pytest.mark.parametrize("coalitions", [1, 2])
def test_agent_receives_only_what_approvers_allowed(coalitions):
    findings = {}
    counts = Counter()
    rng = random.Random(FIRST_SEED + coalitions)
    with create_short_temp_dir() as directory:
        operations = AllOperations(directory, coalitions, findings, counts)
        with closing(operations.deployment):
            for operation in [("begin",), *APPROVALS, *draw_approval_episode(rng)]:
                operations.do(*operation)
    assert not findings, format_findings(findings)
    assert all(counts[name] for name in ("served request", "blocked request", "draft of a gated table"))


@pytest.mark.skipif(not MINUTES, reason="Set COMITY_MINUTES to run random episodes.")
def test_random_episodes_leak_nothing(monkeypatch):
    use_forked_dbt(monkeypatch)
    faulthandler.cancel_dump_traceback_later()
    findings = {}
    counts = Counter()
    deadline = time.monotonic() + 60 * MINUTES
    for number in itertools.count(1000 * FIRST_SEED):
        rng = random.Random(number)
        machine = partial(RandomClinic, 1 + (FIRST_SEED + number) % 2, findings, counts, deadline, rng)
        with speed_up_dagster_databases():
            run_state_machine_as_test(seed(number)(machine), settings=build_settings(12))
        close_databases()
        if time.monotonic() > deadline:
            break
    print(f"done: {dict(sorted(counts.items()))}")  # noqa: T201  for `pytest -s`
    assert not findings, format_findings(findings)
    assert counts["episodes"]

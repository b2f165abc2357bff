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
scripts = st.sampled_from([name for name, way in ASSET_VARIANTS.items() if way.by == "script"])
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


def do(name, *arguments):
    """An operation, with arguments that are drawn."""
    return st.tuples(st.just(name), *arguments)


def around(*changes):
    """Faults show where something changes between two uses. So a change stands between the same use, done twice."""
    return st.builds(lambda use, between: [use, *between, use], uses, st.tuples(*changes))


def in_a_row(source, changed):
    return [("make", source), ("change_rules", changed), ("make", source), ("make", f"from_{source}")]


persons = st.sampled_from(PEOPLE)
spellings = st.sampled_from(list(SPELLINGS))
query = do("query", tables, statements)
new_rules = do("change_rules", rules)
new_list = do("change_list", st.sets(persons, max_size=3), spellings)
suspend = do("suspend")
resume = do("resume")
uses = st.one_of(do("make", ways), query, do("agent_makes", tables, statements))
EPISODES = [
    # The first example of Hypothesis has only this one, and so starts no node.
    st.just(()),
    st.tuples(new_rules, do("make", ways), do("make", ways), do("make", ways)),
    st.builds(in_a_row, st.sampled_from(["files", "lake", "script", "query", "in_engine", "delta"]), rules),
    around(new_rules),
    around(new_list),
    around(do("change_people", st.sets(persons, min_size=4))),
    st.tuples(do("join", st.sampled_from(["files", "csv"])), do("guess", persons)),
    st.tuples(suspend, query, resume, query),
    st.tuples(new_rules, do("preview")),
    st.tuples(do("make", st.sampled_from(["command", "files", "arrow", "appended"]), st.integers(1, 16))),
    st.tuples(new_rules, new_list, do("make", scripts), do("make", scripts, st.integers(1, 16)), uses),
    st.tuples(do("back_up")),
    st.tuples(new_list, do("restore"), uses, do("settle"), uses),
    st.tuples(suspend, do("restore"), query, do("settle"), query, resume),
    st.tuples(new_rules, do("agent_makes", tables, statements), do("query", st.just("made"), statements)),
    st.tuples(
        new_rules, do("make", st.sampled_from(["renamed", "script_renamed"]), st.integers(1, 24)), uses
    ),
    st.tuples(new_rules, do("make_as_workload", ways), uses),
    st.tuples(do("report")),
    st.tuples(do("make", st.just("delta")), new_rules, do("prune_lake"), do("replace_analyzed")),
]
study_rules = st.builds(Rules, st.sampled_from(["rule", ""]), st.sampled_from(["", "name"]))
IN_A_STUDY = st.tuples(
    do("change_rules", study_rules, st.just(STUDY)), uses, do("make", st.just("files")), do("partner_reads")
)
make_files = do("make", st.just("files"))
readers = st.sampled_from(["dagster", "script"])
fails = do("exchange_fails")
returns = do("exchange_returns")
retry = do("retry", readers)
approving = do("change_rules", rules.map(lambda drawn: replace(drawn, approval=True)))
changes = st.one_of(
    new_rules,
    do("change_rules", study_rules, st.just(STUDY)),
    do("invalidate"),
    new_list,
    do("withdraw_approval"),
)
WITH_COPIES = [
    st.tuples(fails, make_files, returns, do("retry", readers, st.just(True))),
    st.tuples(new_rules, fails, make_files, changes, returns, retry, do("partner_reads")),
    st.tuples(fails, make_files, do("back_up"), new_list, do("restore"), returns, retry, do("settle"), retry),
    st.tuples(approving, do("withdraw_approval"), make_files, do("approve"), changes, retry, make_files),
    st.sampled_from(SHARED_VARIANTS).flatmap(
        lambda name: st.tuples(do("make", st.just(name)), changes, do("fetch", st.just(name)))
    ),
]
IN_LINES = Rules(email="rule", pseudonym="name", lines=True)
CLOSED = Rules(closed="careful")
EXPORTS = [
    ("change_list", {0}, "as it is"),
    ("change_rules", replace(CLOSED, listed=True, lines=True)),
    *(("make", name) for name, way in ASSET_VARIANTS.items() if not way.appends),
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
            IN_LINES,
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
IN_ENGINES = [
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
    ("change_rules", IN_LINES),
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

    def __init__(self, coalitions, findings, done):
        super().__init__()
        self.stack = ExitStack()
        self.episodes = st.one_of(*EPISODES, *[IN_A_STUDY, *WITH_COPIES] * (coalitions - 1))
        self.operations = AllOperations(
            self.stack.enter_context(create_short_temp_dir()), coalitions, findings, done
        )
        self.opening = (
            []
            if done
            else [*IN_ENGINES, *EXPORTS]
            if coalitions == 1
            else [("change_list", {0}, "as it is"), *RENAMING, *POOLING, *SHARING, *LATE_COPIES]
        )
        self.stack.callback(self.operations.at.close)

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
                if STUDY in self.operations.at.coalitions:
                    # It comes last, because most ways of writing are refused under its rule.
                    self.operations.do("settle")
                    self.operations.do("end_period")
                    self.operations.do("approve_results")
                self.operations.do("report")
                self.operations.do("end")
                if STUDY in self.operations.at.coalitions:
                    # The other operations read the stores without Comity.
                    self.operations.do("settle")
                    self.operations.do("seal")
                    self.operations.do("carry")
                    self.operations.do("withdraw_crossing")


class RandomClinic(Clinic):
    """Skips the opening, and makes three in four episodes change stored data. It does nothing after `deadline`."""

    def __init__(self, coalitions, findings, done, deadline, generator):
        super().__init__(coalitions, findings, done)
        self.deadline = deadline
        self.generator = generator

    @rule(data=st.data())
    def episode(self, data):
        operations = list(data.draw(self.episodes))
        if not operations or time.monotonic() > self.deadline:
            return
        if not self.operations.oracle.trail:
            self.operations.do("begin")
        earlier_findings = set(self.operations.oracle.findings)
        operations += draw_episodes(self.generator, self.operations.at.members, 3)
        for operation in [*operations, ("clean_up",)]:
            with self._report_exceptions(operation[0]):
                self.operations.do(*operation)
        self.operations.done["episodes"] += 4
        self._print_progress(earlier_findings)

    def _print_progress(self, earlier_findings):
        """Print the number of episodes and any new findings, so that nobody has to wait for the end of a long run."""
        new = {
            key: value
            for key, value in self.operations.oracle.findings.items()
            if key not in earlier_findings
        }
        print(f"episodes: {self.operations.done['episodes']}", format_findings(new), flush=True)  # noqa: T201

    def teardown(self):
        with self._report_exceptions("teardown"):
            super().teardown()

    @contextmanager
    def _report_exceptions(self, place):
        """Turn an exception into a finding, so that a long run continues and reports its other findings too."""
        try:
            yield
        except Exception:  # noqa: BLE001
            self.operations.oracle.expect(False, "an operation raises", place, traceback.format_exc()[-1500:])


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
    done = Counter()
    ends = time.monotonic() + THOROUGH_S * thorough
    options = build_settings(40 if thorough else 16)
    for number in itertools.count(FIRST_SEED):
        machine = seed(1000 * coalitions + number)(lambda: Clinic(coalitions, findings, done))
        run_state_machine_as_test(machine, settings=options)
        if time.monotonic() > ends:
            break
    print(f"last seed {number}; done: {dict(sorted(done.items()))}")  # noqa: T201  for `pytest -s`
    assert not findings, format_findings(findings)
    assert done.total() > 10
    assert done["end"]
    assert done["make as workload"]
    assert coalitions == 1 or min(done["fetch"], done["shared file"]) >= len(SHARED_VARIANTS)
    assert (
        done["pool"] == done["seal"] == done["carry"] == done["withdraw crossing"] == coalitions - 1
        or thorough
    )
    assert coalitions > 1 or all(done[f"make {step[1]}"] for step in IN_ENGINES if step[0] == "make")
    assert coalitions > 1 or (done["prune lake"] and done["replace analyzed"] and done["rename export"])


@pytest.mark.parametrize("coalitions", [1, 2])
def test_records_are_trusted_only_while_they_describe_stored_data(coalitions, monkeypatch):
    use_forked_dbt(monkeypatch)
    findings = {}
    done = Counter()
    with create_short_temp_dir() as place:
        operations = AllOperations(place, coalitions, findings, done)
        with closing(operations.at):
            operations.do("begin")
            for episode in FIXED_EPISODES[coalitions]:
                before = done.copy()
                for operation in episode.operations:
                    operations.do(*operation)
                missing = set(episode.exercises) - set(done - before)
                operations.oracle.expect(not missing, "an episode is incomplete", episode.name, missing)
    assert not findings, format_findings(findings)


@pytest.mark.parametrize("coalitions", [1, 2])
def test_export_command_sends_only_permitted_data(coalitions):
    findings = {}
    done = Counter()
    with create_short_temp_dir() as place:
        operations = AllOperations(place, coalitions, findings, done)
        with closing(operations.at):
            for operation in [("begin",), *EXPORT_EPISODES[coalitions]]:
                operations.do(*operation)
    print(f"done: {dict(sorted(done.items()))}")  # noqa: T201  for `pytest -s`
    assert not findings, format_findings(findings)
    assert [name for name in EXPORT_EXERCISES[coalitions] if not done[name]] == []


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
    done = Counter()
    generator = random.Random(FIRST_SEED + coalitions)
    with create_short_temp_dir() as place:
        operations = AllOperations(place, coalitions, findings, done)
        with closing(operations.at):
            for operation in [("begin",), *APPROVALS, *draw_approval_episode(generator)]:
                operations.do(*operation)
    assert not findings, format_findings(findings)
    assert all(done[name] for name in ("served request", "blocked request", "draft of a gated table"))


@pytest.mark.skipif(not MINUTES, reason="Set COMITY_MINUTES to run random episodes.")
def test_random_episodes_leak_nothing(monkeypatch):
    use_forked_dbt(monkeypatch)
    faulthandler.cancel_dump_traceback_later()
    findings = {}
    done = Counter()
    deadline = time.monotonic() + 60 * MINUTES
    for number in itertools.count(1000 * FIRST_SEED):
        generator = random.Random(number)
        machine = partial(RandomClinic, 1 + (FIRST_SEED + number) % 2, findings, done, deadline, generator)
        with speed_up_dagster_databases():
            run_state_machine_as_test(seed(number)(machine), settings=build_settings(12))
        close_databases()
        if time.monotonic() > deadline:
            break
    print(f"done: {dict(sorted(done.items()))}")  # noqa: T201  for `pytest -s`
    assert not findings, format_findings(findings)
    assert done["episodes"]

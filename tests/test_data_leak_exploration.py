"""Tests for data leaks in episodes whose runner, store, restrictions, faults, mistake, and data are drawn from a seed.

See "Leak detection" in `tests/support/README.md`. To explore for 30 minutes with seed 7:

    COMITY_MINUTES=30 COMITY_SEED=7 scripts/test tests/test_data_leak_exploration.py -k explore -n0 -s
"""

from __future__ import annotations

import faulthandler
import itertools
import os
import time
from contextlib import closing

import pytest

from data_flow.exploration.combinations import DIMENSIONS, PROJECT_MISTAKES, draw_combination, parse_values
from data_flow.exploration.explorer import Explorer
from dbt_locations import use_forked_dbt

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("generated-leaks"),
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]
MINUTES = float(os.environ.get("COMITY_MINUTES", "0"))
REPLAYED = os.environ.get("COMITY_EPISODES", "")
EPISODES_PER_SEED = 100_000
PLAIN = parse_values(
    "restriction=drop,second_restriction=none,fault=none,second_fault=none,sealing=off,delivery=none,reader=step,"
    "partitions=none,nested=none,ids=text,source=governed,text=plain,width=narrow,governed_by=home,share_check=basic,"
    "warehouse=duckdb,upstream=none,strategy=append,on_schema_change=ignore,hook=none,hook_time=post,failure=none,"
    "lineage=visible,mistake=none,mistake_time=before_faults,list_source=step,grace=none,feeds=none"
)
REGRESSIONS = {
    # Each entry has the values that differ from `PLAIN`, and an operation without which the episode proves nothing.
    "tsv-with-quote": (
        "runner=exec,store=csv,result=unquoted_tsv_file,text=leading_quote,source=external,restriction=drop",
        "",
    ),
    "csv-with-quotes": (
        "runner=exec,store=csv,result=quoted_csv_file,text=line_break,ids=large_with_null,restriction=opt_out",
        "read succeeded",
    ),
    "rounded-id-as-text": (
        "runner=exec,store=csv,result=csv_file,ids=rounded_float64,restriction=opt_out",
        "",
    ),
    "float32-id": ("runner=script,store=parquet,result=arrow,ids=rounded_float32,restriction=opt_out", ""),
    "blocked-share": (
        "runner=script,store=lossy,result=pandas,governed_by=study,delivery=share,fault=first_coalition_outage",
        "fetch refused",
    ),
    "dbt-relation": (
        "runner=dbt,store=duckdb_table,restriction=mask,governed_by=study,fault=first_coalition_outage",
        "renamed build refused",
    ),
    "restored-list": (
        "runner=dagster,store=custom,result=pandas,restriction=opt_out,fault=restore",
        "write refused",
    ),
}
DBT_EPISODES = {
    "incremental-export": (
        "runner=dbt,store=dbt_incremental,strategy=merge,on_schema_change=append_new_columns,fault=policy_change",
        "history checked",
    ),
    "incremental-upstream": (
        (
            "runner=dagster_dbt,store=duckdb_table,upstream=filtered_incremental,restriction=opt_out,"
            "second_restriction=pseudonymize,fault=list_change"
        ),
        "write refused",
    ),
    "post-hook": ("runner=dagster_dbt,store=duckdb_table,hook=personal_column", "gap checked"),
    "on-run-end-hook": (
        "runner=dbt,store=duckdb_table,restriction=mask,hook=unrestricted_rows,hook_time=run_end",
        "write refused",
    ),
    "killed-and-retried": (
        "runner=dbt,store=dbt_incremental,strategy=delete_insert,failure=killed,fault=policy_change",
        "retry succeeded",
    ),
    "follow-up-decision": (
        (
            "runner=dagster_dbt,store=duckdb_table,upstream=incremental,lineage=hidden,restriction=class_rule,"
            "second_restriction=opt_out,governed_by=joint,fault=list_change"
        ),
        "write succeeded",
    ),
}
MISTAKE_EPISODES = {
    # Each of these mistakes must cause a refusal, and the export must succeed after the user follows its advice.
    "unordered": "mistake=unordered_list,runner=dagster,store=parquet,result=pandas",
    "forgotten-option": "mistake=forgotten_option,runner=export,store=csv,result=csv_file,list_source=delivered",
    "unadopted": "mistake=unadopted_list,runner=dagster,store=duckdb,result=arrow,list_source=delivered",
    "edited-for-agent": "mistake=edited_list,runner=agent,store=parquet,result=query,restriction=drop",
    "renamed": "mistake=renamed_list,runner=dagster,store=parquet,result=pandas",
    "upload-only": "mistake=upload_only,runner=script,store=parquet,result=arrow,governed_by=joint",
    "stale-incremental": "mistake=stale_upstream,runner=dbt,store=dbt_incremental",
    "truncated-and-restored": (
        "mistake=truncated_list,runner=agent,store=parquet,fault=restore,mistake_time=during_faults"
    ),
    "stripped-zeros": "mistake=stripped_zeros,runner=script,store=duckdb_table,ids=padded",
    "mid-run-policy": "mistake=mid_run_policy,runner=exec,store=csv,result=csv_file,restriction=opt_out",
    "swapped-destination": "mistake=swapped_destination,runner=export,store=csv,result=csv_file,feeds=to",
    "shared-purpose": "mistake=shared_purpose,runner=export,store=csv,result=csv_file,feeds=all,governed_by=joint",
    "swapped-zip": "mistake=swapped_destination,runner=export,store=csv,result=csv_file,feeds=recipient",
}
PROJECT_EPISODES = {
    "renamed_export": "runner=dagster",
    "reviewed_rename": "runner=script",
    "own_file": "runner=dagster",
    "new_column": "runner=script",
    "special_categories": "runner=export",
    "json_keys": "runner=script,source=external",
    "exported_view": "runner=export",
    "unpublished_policy": "runner=exec",
    "lost_protection": "runner=script",
    "wildcard_audit_mode": "runner=dagster",
    "new_model": "runner=dbt",
    "unrecorded_copy": "runner=dbt",
    "source_copy": "runner=dbt",
}
FIXED_SEEDS = range(20, 24)


@pytest.fixture(scope="module")
def explorer():
    with closing(Explorer()) as shared:
        yield shared


def play_episode(explorer, seed, pinned_values):
    episode = explorer.play(seed, pinned_values)
    if episode.oracle.findings:
        pytest.fail(explorer.failures[-1], pytrace=False)
    return episode


@pytest.mark.parametrize("name", REGRESSIONS)
def test_combination_that_once_failed_leaks_nothing(explorer, name, monkeypatch):
    use_forked_dbt(monkeypatch)
    values, operation = REGRESSIONS[name]
    episode = play_episode(explorer, list(REGRESSIONS).index(name), PLAIN | parse_values(values))
    assert not operation or episode.counts[operation], episode.oracle.trail


@pytest.mark.parametrize("name", DBT_EPISODES)
def test_dbt_project_leaks_nothing(explorer, name, monkeypatch):
    use_forked_dbt(monkeypatch)
    values, operation = DBT_EPISODES[name]
    episode = play_episode(
        explorer, FIXED_SEEDS.stop + list(DBT_EPISODES).index(name), PLAIN | parse_values(values)
    )
    assert episode.counts[operation], episode.oracle.trail
    assert episode.counts["write succeeded"], episode.oracle.trail


@pytest.mark.parametrize("name", MISTAKE_EPISODES)
def test_mistake_is_stopped_and_its_advice_works(explorer, name, monkeypatch):
    use_forked_dbt(monkeypatch)
    seed = FIXED_SEEDS.stop + len(DBT_EPISODES) + list(MISTAKE_EPISODES).index(name)
    episode = play_episode(explorer, seed, PLAIN | parse_values(MISTAKE_EPISODES[name]))
    assert episode.counts["mistake stopped"], episode.oracle.trail
    assert episode.counts["mistake resolved"], episode.oracle.trail


@pytest.mark.parametrize("name", PROJECT_EPISODES)
def test_mistake_under_the_default_policy_leaks_nothing(explorer, name, monkeypatch):
    use_forked_dbt(monkeypatch)
    seed = EPISODES_PER_SEED - 1 - PROJECT_MISTAKES.index(name)
    episode = play_episode(
        explorer, seed, parse_values(f"mistake={name},fault=none,{PROJECT_EPISODES[name]}")
    )
    assert episode.counts["mistake resolved"], episode.oracle.trail


def test_episodes_with_fixed_seeds_leak_nothing(explorer, monkeypatch):
    use_forked_dbt(monkeypatch)
    pinned_values = {"mistake": f"not:{'+'.join(PROJECT_MISTAKES)}"}
    episodes = [play_episode(explorer, seed, pinned_values) for seed in FIXED_SEEDS]
    assert sum(bool(episode.counts["rows delivered"]) for episode in episodes) >= len(episodes) / 2


def test_every_runner_and_store_is_drawn_with_every_fault():
    combinations = [draw_combination(seed, {}) for seed in range(3_000)]
    for first, second in (("runner", "store"), ("runner", "fault"), ("store", "fault")):
        drawn_pairs = {
            (combination.values[first], combination.values[second]) for combination in combinations
        }
        for pair in itertools.product(DIMENSIONS[first], DIMENSIONS[second]):
            if pair not in drawn_pairs:
                with pytest.raises(ValueError, match="No combination"):
                    draw_combination(0, {first: pair[0], second: pair[1]})


def iter_seeds():
    if REPLAYED:
        first, _, last = REPLAYED.partition("-")
        return range(int(first), int(last or first) + 1)
    deadline = time.monotonic() + 60 * MINUTES
    seeds = itertools.count(EPISODES_PER_SEED * int(os.environ.get("COMITY_SEED", "1")))
    return itertools.takewhile(lambda _: time.monotonic() < deadline, seeds)


def report(text):
    print(text, flush=True)  # noqa: T201  for `pytest -s`


@pytest.mark.skipif(not MINUTES and not REPLAYED, reason="Set COMITY_MINUTES to explore.")
def test_explored_episodes_leak_nothing(monkeypatch, request):
    use_forked_dbt(monkeypatch)
    faulthandler.cancel_dump_traceback_later()
    pinned_values = parse_values(os.environ.get("COMITY_ONLY", ""))
    with closing(Explorer()) as explorer:
        for seed in iter_seeds():
            started = time.monotonic()
            episode = explorer.play(seed, pinned_values)
            outcome = "FAILED" if episode.oracle.findings else "passed"
            values = " ".join(episode.combination.values.values())
            report(f"{seed} {outcome} in {time.monotonic() - started:.1f} s: {values}")
            if episode.oracle.findings:
                report(explorer.failures[-1])
            elif REPLAYED or request.config.get_verbosity() > 0:
                report("\n".join(f"    {step}" for step in episode.oracle.trail))
    report(explorer.format_summary())
    if explorer.failures:
        pytest.fail("\n\n".join(explorer.failures), pytrace=False)

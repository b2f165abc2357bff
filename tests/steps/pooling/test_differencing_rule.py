"""Tests the rule that prevents differencing attacks, which subtract query results to isolate a few people.

The tests cover the rule's bounds, people excluded from the check, sampling, limits, the cache, and data cuts.
"""

import itertools
import sqlite3

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling import span_cache, spans
from comity.steps.pooling.isolation import IsolationCheck
from comity.steps.pooling.layers import GROUPS_KIND
from comity.steps.pooling.response_history import HistoryEntry, ResponseHistory
from comity.steps.pooling.site_table import DataCut
from comity.steps.tables.pandas_types import pa
from pooling_sites import KEY, open_site

TERMS = TableTerms(
    "t",
    (
        Column("n", "integer", key=True),
        Column("sex", "text", key=True),
        Column("x", "integer", measure=True, edges=tuple(map(str, range(1, 20)))),
    ),
    least_group=5,
    questions_per_day=500,
    person="id",
)
ROWS = "count(*)"


def build_people(rows=104, **columns):
    numbers = range(rows)
    default_columns = {"sex": [("female", "male")[n % 2] for n in numbers], "x": [n % 7 + 5 for n in numbers]}
    return pa.table({"id": [f"patient{n}" for n in numbers], "n": numbers, **default_columns, **columns})


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path / "memory") as opened:
        opened.offer(build_people(), TERMS)
        yield opened


def is_exact(cells):
    return all(cell.replace("/", "").isdecimal() for cell in cells)


def test_old_total_and_new_subtotals_do_not_reveal_added_patient(site):
    assert site.query_cells("sum(x)") == ["829/104"]
    site.offer(build_people(105), TERMS)
    assert is_exact(site.query_cells("sum(x)", "sex = 'female'"))
    assert site.query_cells("sum(x), count(x), median(x)", "sex = 'male'") == [
        "earlier",
        "50 to 55",
        "earlier",
    ]


def test_implied_person_total_does_not_unlock_exact_row_total(site):
    assert site.query_cells(ROWS) == ["104"]
    site.offer(build_people(105, id=[f"patient{n % 104}" for n in range(105)]), TERMS)
    site.query_cells("count(DISTINCT id)", "sex = 'male'")
    assert site.query_cells(ROWS) == ["105 to 108"]


def test_multi_query_differencing_is_blocked_at_final_query(site):
    for start in range(0, 50, 10):
        assert is_exact(site.query_cells("sum(x)", f"n BETWEEN {start} AND {start + 9}"))
    assert site.query_cells("sum(x)", "n <= 51") == ["earlier"]
    assert is_exact(site.query_cells("sum(x)", "n <= 49") + site.query_cells("sum(x)", "n <= 54"))


def test_single_null_does_not_suppress_count_or_mean(site):
    site.offer(build_people(x=[None, *range(103)]), TERMS)
    assert site.query_cells(ROWS) + site.query_cells("count(x), sum(x)") == ["104", "103", "5253/103"]


def test_total_is_released_after_breakdown_with_small_group(site):
    assert site.query_cells("sum(x)", group_by="n // 50") == ["397/50", "remainder"]
    assert site.query_cells("sum(x)") == ["829/104"]


def test_withheld_statistic_adds_nothing_to_query_history(site):
    site.query_cells("sum(x)", "n < 50")
    site.offer(build_people(x=[6, *(n % 7 + 5 for n in range(1, 104))]), TERMS)
    site.query_cells("sum(x)", "n < 20")
    before = site.history.latest_layer_id
    assert site.query_cells("sum(x)", "n BETWEEN 0 AND 49") == ["earlier"]
    assert site.history.latest_layer_id == before


@pytest.mark.parametrize("seed", range(6))
def test_bounds_never_accept_span_that_isolates_few_people(seed, monkeypatch):
    monkeypatch.setattr("comity.steps.pooling.isolation.CIRCLE_ROW_LIMITS", (5, 1_024) if seed % 2 else (9,))
    rng = np.random.default_rng(seed)
    outcomes = set()
    for _ in range(60):
        person = np.sort(rng.integers(seed < 3, 13, 26))
        vectors = (rng.random((rng.integers(1, 9), 26)) < 0.5).astype(float)
        small_group = person == person[-1]
        if rng.random() < 0.4:
            vectors = np.vstack([vectors, np.where(small_group | (person == 0), 1 - vectors[0], vectors[0])])
        projection = np.linalg.pinv(vectors) @ vectors
        _, examples, atom = np.unique(vectors.T, axis=0, return_index=True, return_inverse=True)
        on_atoms = projection[np.ix_(examples, examples)]
        passes = IsolationCheck(atom.ravel(), person, len(examples), 3).is_safe(
            np.arange(len(examples)), on_atoms.diagonal(), lambda atoms, p=on_atoms: p[np.ix_(atoms, atoms)]
        )
        pairs = (np.isin(person, [0, *pair]) for pair in itertools.combinations(set(person) - {0}, 2))
        is_isolating = any(
            np.linalg.eigvalsh(projection[np.ix_(rows, rows)])[-1] > 1 - 1e-9 for rows in pairs
        )
        outcomes.add((passes, is_isolating))
    assert (True, True) not in outcomes
    assert {(True, False), (False, True)} <= outcomes


def test_officer_override_allows_no_further_isolation(site):
    site.query_cells(ROWS)
    assert site.query_cells(ROWS, "n < 103", let_go=True) == site.query_cells(ROWS, "n < 103") == ["103"]
    assert site.query_cells(ROWS, "n < 102") == ["100 to 103"]
    assert is_exact(
        site.query_cells(ROWS, "n < 50")
        + site.query_cells(ROWS, "n >= 50")
        + site.query_cells(ROWS, group_by="sex")
    )
    assert not is_exact(site.query_cells(ROWS, "n < 50 OR n = 103"))


def test_queries_continue_after_minimum_group_size_is_raised(site):
    assert site.query_cells(ROWS) + site.query_cells(ROWS, "n < 98") == ["104", "98"]
    site.offer(build_people(), replace(TERMS, least_group=10))
    assert site.query_cells(ROWS, "n < 98") + site.query_cells(ROWS, "n < 40") == ["98", "40"]
    assert site.query_cells(ROWS, "n < 46") == ["41 to 49"]


def test_sampled_check_still_blocks_small_differences(site, monkeypatch):
    monkeypatch.setattr(span_cache, "ATOMS_MAX", 300)
    bits = [Column(f"b{bit}", "integer", key=True) for bit in range(10)]
    table = build_people(
        6_000, **{column.name: [n >> bit & 1 for n in range(6_000)] for bit, column in enumerate(bits)}
    )
    site.offer(table, replace(TERMS, columns=(*TERMS.columns, *bits)))
    for column in bits:
        assert is_exact(site.query_cells(ROWS, group_by=column.name))
    name = span_cache.compute_span_key(1, 0, 5, GROUPS_KIND)
    assert len(site.history.load_cached_span(name)["coordinates"]) < 1_000
    assert site.query_cells(ROWS, "n < 20") == ["20"]
    for end in range(5_996, 6_000):
        assert site.query_cells(ROWS, f"n < {end}") == ["5996 to 5999"]
    assert site.query_cells(ROWS, "n < 21") == ["21 to 24"]


def test_past_limits_new_counts_are_ranges_and_derivable_ones_are_exact(site, monkeypatch):
    monkeypatch.setattr(spans, "NEW_AGGREGATES_MAX", 3)
    monkeypatch.setattr(spans, "SPAN_AGGREGATES_MAX", 4)
    first = site.query_cells(f"{ROWS}, sum(x)", group_by="n // 21")
    assert first[4:] == ["20 to 25", "full", "20 to 25", "full", "20 to 25", "full"]
    assert is_exact(
        site.query_cells(ROWS, group_by="sex")
        + site.query_cells(ROWS, "n < 42")
        + site.query_cells("sum(x)", "n >= 42")
    )
    assert site.query_cells("sum(x)", "n < 10") == ["full"]
    assert site.history.count_independent_aggregates(site.table.numbering, 5, GROUPS_KIND) == 4


@pytest.mark.slow
def test_span_cache_does_not_change_results(tmp_path):
    def iter_responses(name, *, should_forget):
        with open_site(tmp_path / name) as site:
            for iteration in range(12):
                site.offer(build_people(100 + iteration // 4), TERMS)
                if should_forget:
                    with sqlite3.connect(site.path) as database:
                        database.execute(
                            "DELETE FROM parts WHERE substr(name, 1, 4) IN (x'7370616e', x'6c617374')"
                        )
                    database.close()
                yield site.query_cells(
                    "count(DISTINCT id), sum(x)", f"n > {iteration * 7 % 60}", "sex" * (iteration % 2)
                )

    assert list(iter_responses("kept", should_forget=False)) == list(
        iter_responses("built", should_forget=True)
    )


def test_upgrade_rejects_old_drafts_and_bumps_schema_version(site):
    entry = msgspec.msgpack.decode(site.draft_response("SELECT count(*) FROM t").entry, type=HistoryEntry)
    site.history.save_draft("old", msgspec.msgpack.encode(replace(entry, has_passed=False)))
    assert not site.history.commit_draft("old")
    site.history.close()
    with sqlite3.connect(site.path) as database:
        database.execute("PRAGMA user_version = 1")
        site.history = ResponseHistory.open(site.path, KEY)
        assert database.execute("PRAGMA user_version").fetchone() == (2,)
    database.close()


def test_data_cut_excludes_new_rows_but_applies_corrections(site):
    site.offer(build_people(), TERMS, cut=DataCut("first", is_new=True))
    first = site.query_cells(f"{ROWS}, sum(x)")
    later = build_people(110, x=[*(str(n % 7 + 5) for n in range(104)), *["no number"] * 6])
    site.offer(later.take(np.arange(110)[::-1]), TERMS, cut=DataCut("first"))
    assert (site.query_cells(f"{ROWS}, sum(x)"), site.table.rows_after_cut) == (first, 6)
    site.offer(
        build_people(110, x=[n % 7 + 6 for n in range(110)]),
        TERMS,
        kept_positions=range(6, 110),
        cut=DataCut("first"),
    )
    assert site.query_cells(f"{ROWS}, sum(x)") == ["98", "882/98"]
    site.offer(build_people(110), TERMS, cut=DataCut("second", is_new=True))
    assert site.query_cells(ROWS) == ["110"]


def test_unknown_data_cut_has_no_rows(site):
    site.offer(build_people(), TERMS, cut=DataCut("unknown"))
    assert (site.table.lacks_cut, site.query_cells(ROWS)) == (True, [])

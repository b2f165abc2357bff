"""Tests a site's disclosure controls: thresholds, differencing, row identity across versions, and query history."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from comity.protocol.pooling.aggregates import PooledQueryError
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling import response_history
from comity.steps.pooling.column_conversion import read_offered_file
from comity.steps.pooling.response_history import DRAFT_RETENTION_S, ResponseHistory
from comity.steps.tables.pandas_types import pa, pc
from pooling_sites import KEY, Site, generate_visits, open_site

TERMS = TableTerms(
    least_group=5,
    questions_per_day=500,
    name="t",
    person="id",
    columns=(
        Column(name="n", type="integer", key=True, measure=True),
        Column(name="sex", type="text", key=True),
        Column(name="ward", type="integer", key=True),
        Column(name="x", type="integer", measure=True, edges=tuple(map(str, range(1, 20)))),
    ),
)
NO_PERSON = replace(TERMS, person=None)
ROWS = "count(*)"
PERSONS = "count(DISTINCT id)"


def build_people(rows: int = 104, **columns: Any) -> Any:
    numbers = range(rows)
    default_columns = {
        "sex": [("female", "male")[n % 2] for n in numbers],
        "ward": [n % 3 for n in numbers],
        "x": [n % 7 + 5 for n in numbers],
    }
    return pa.table({"id": [f"patient{n}" for n in numbers], "n": numbers, **default_columns, **columns})


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with open_site(tmp_path / "memory") as opened:
        opened.offer(build_people(), TERMS)
        yield opened


def test_conflicting_counts_get_same_range(site: Site) -> None:
    assert site.query_cells(ROWS) == ["104"]
    assert [site.query_cells(ROWS, f"n < {end}")[0] for end in range(99, 105)] == [
        "99",
        *["100 to 103"] * 4,
        "104",
    ]
    assert site.query_cells(PERSONS, "n < 103") == ["100 to 103"]
    assert site.query_cells(ROWS, "n < 103", "sex") == ["52", "48 to 51"]
    assert site.query_cells("sum(x)", "n < 103") == site.query_cells("median(x)", "n < 103") == ["remainder"]
    assert site.query_cells(ROWS, "n < 103", let_go=True) == ["103"]
    assert site.query_cells(ROWS, "n < 4", let_go=True) == []


def test_totals_of_different_groupings_are_compared(site: Site) -> None:
    assert site.query_cells(ROWS, group_by="ward") == ["35", "35", "34"]
    assert site.query_cells(ROWS, "n < 103", "sex") == ["52", "48 to 51"]
    assert site.query_cells(ROWS, "n < 103 AND sex = 'male'") == ["48 to 51"]


@pytest.mark.parametrize("aggregate", [ROWS, PERSONS])
@pytest.mark.parametrize("rare", [1, 4])
def test_range_does_not_depend_on_the_suppressed_count(site: Site, aggregate: str, rare: int) -> None:
    site.offer(build_people(62, ward=[0] * 30 + [1] * 21 + [2] * (11 - rare) + [3] * rare), TERMS)
    assert site.query_cells(aggregate, group_by="ward") == ["30", "21", "7 to 10"]


def test_query_history_enables_fullfsync(site: Site) -> None:
    assert site.history._fetch_scalar("PRAGMA fullfsync") == 1


def test_known_total_does_not_reveal_count_behind_range(site: Site) -> None:
    site.query_cells(ROWS)
    assert site.query_cells(ROWS, "n > 0 AND sex = 'female'") == ["51"]
    assert (
        site.query_cells(ROWS, group_by="sex")
        == site.query_cells(ROWS, group_by="sex")
        == ["52 to 55", "50 to 55"]
    )


@pytest.mark.slow
def test_range_never_collapses_to_single_value(site: Site) -> None:
    assert site.query_cells(ROWS, "n < 6") + site.query_cells(ROWS, "n < 5") == ["6", "5 to 6"]


@pytest.mark.slow
def test_many_rows_of_one_person_count_as_small_group(site: Site) -> None:
    site.offer(build_people(id=[min(n, 60) for n in range(104)]), TERMS)
    assert site.query_cells(ROWS, "n < 60") + site.query_cells(ROWS) == ["5 to 103", "104"]


def test_row_and_person_counts_are_checked_separately(site: Site) -> None:
    site.offer(build_people(id=[n % 102 for n in range(104)]), TERMS)
    assert site.query_cells(f"{ROWS}, {PERSONS}") == ["104", "102"]


def test_distinct_counts_are_compared_as_sets_of_people(site: Site) -> None:
    site.offer(build_people(103, id=[n // 2 for n in range(103)]), TERMS)
    assert site.draft_response(f"SELECT sex, {PERSONS} FROM t GROUP BY sex").withheld
    assert site.query_cells(PERSONS, "sex = 'female'") + site.query_cells(PERSONS, "sex = 'male'") == [
        "52",
        "50 to 55",
    ]


def test_missing_ids_do_not_count_as_people(site: Site) -> None:
    site.offer(build_people(id=["a", "b", "c", "d", None, "", "NA", " ", *map(str, range(96))]), TERMS)
    assert (site.table.rows, site.table.persons) == (104, 100)
    assert site.query_cells(ROWS, "n < 8") == []
    assert site.query_cells(ROWS) + site.query_cells(ROWS, "n >= 8") == ["104", "5 to 103"]


@pytest.mark.slow
def test_small_null_count_is_revealed_for_measure_but_not_key(site: Site) -> None:
    site.offer(build_people(x=[None, *range(103)], ward=[*range(103), None]), TERMS)
    assert site.query_cells(f"{ROWS}, count(ward), count(x), sum(x)") == [
        "104",
        "100 to 103",
        "103",
        "5253/103",
    ]


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("values", "withheld"),
    [
        ([45, 45, 1, 2, 3, 4], 0),
        ([46, -45, 1, 2, 3, 4], 2),
        ([0] * 9, 2),
        ([1] * 4 + [0] * 20, 2),
        ([1, 2, 3, 4, None], 2),
        ([*(100 + n * n % 23 for n in range(20)), 400], 1),
    ],
)
def test_sums_and_squares_dominated_by_few_people_are_withheld(
    site: Site, values: list[Any], withheld: int
) -> None:
    site.offer(build_people(len(values), x=values), TERMS)
    assert site.query_cells("var_pop(x)").count("threshold" if None in values else "values") == withheld


@pytest.mark.slow
def test_dominance_check_adds_up_all_rows_of_person(site: Site) -> None:
    site.offer(build_people(id=[min(n, 6) for n in range(104)]), TERMS)
    assert site.query_cells("sum(x)") == ["values"]


def test_sum_does_not_reveal_count_of_rare_value(site: Site) -> None:
    site.offer(
        build_people(
            n=[40] * 30 + [99] + [*range(100, 173)], x=[(n % 10 == 0) + (n == 0) for n in range(104)]
        ),
        TERMS,
    )
    assert site.query_cells("sum(n)", "n IN (40, 99)") == ["values"]
    assert site.query_cells("sum(x)") + site.query_cells("sum(x)", "n < 160") == ["12/104", "remainder"]


@pytest.mark.slow
def test_sums_of_integers_are_exact_beyond_64_bits(site: Site) -> None:
    site.offer(build_people(9, x=[2**63 - 1 - n for n in range(9)]), TERMS)
    assert site.query_cells("var_pop(x)") == [f"{9 * (2**63 - 5)}/9", "60/9"]


@pytest.mark.slow
def test_bins_do_not_reveal_outliers(site: Site) -> None:
    for extreme in (11, 18):
        site.offer(build_people(x=[n % 7 + 5 for n in range(103)] + [extreme]), TERMS)
        assert site.query_cells("median(x)", let_go=True) == [
            "5:15 to 19 6:15 7:15 8:15 9:15 10:10 19:15 to 19"
        ]


def test_empty_results_are_revealed_only_if_definition_allows_zeros(site: Site) -> None:
    assert site.respond_to_query("SELECT count(*) FROM t WHERE n < 0").no_others is False
    site.offer(build_people(x=[None] * 104), replace(TERMS, zeros=True))
    assert [site.respond_to_query(f"SELECT count(*) FROM t WHERE n < {end}").no_others for end in (0, 1)] == [
        True,
        False,
    ]
    assert site.query_cells("count(x), sum(x), median(x)") == ["0", "0/0", "19:0"]
    site.offer(build_people().slice(0, 0), TERMS)
    assert site.query_cells("count(*), sum(x)", "n > 0", "sex") == []


@pytest.mark.slow
def test_site_response_size_is_limited(site: Site) -> None:
    site.offer(build_people(50_005, ward=[n // 5 for n in range(50_005)]), NO_PERSON)
    with pytest.raises(PooledQueryError, match="10,000 groups"):
        site.query_cells(ROWS, group_by="ward")
    with pytest.raises(PooledQueryError, match="bytes"):
        site.query_cells("count(*), count(x), sum(x)", "ward > 0", "ward", lost=True)
    assert site.draft_response("SELECT n, count(*) FROM t GROUP BY n").withheld[199:] == [
        ("other groups", "other aggregates", "list truncated")
    ]


@pytest.mark.mostly_slow(16)
@pytest.mark.parametrize("terms", [TERMS, NO_PERSON], ids=["persons", "rows"])
@pytest.mark.parametrize("change", ["order", "added", "aged", "two", "ids", "renamed", "terms", "duplicate"])
def test_rows_are_recognized_in_new_table_version(site: Site, terms: TableTerms, change: str) -> None:
    dropped = [] if terms.person else ["id"]
    site.offer(build_people().drop_columns(dropped), terms)
    site.query_cells("count(*), sum(x)", group_by="sex")
    changes: dict[str, Any] = {
        "added": {"other": range(105)},
        "aged": {"n": range(1, 106)},
        "two": {"ward": [9] * 105, "x": range(200, 305)},
        "ids": {"id": range(500, 605)},
    }
    table = build_people(105, **changes.get(change, {})).drop_columns(dropped)
    table = table.take([0 if change == "duplicate" else 104, *range(103, -1, -1)])
    columns = {name: f"my_{name}" for name in table.column_names} if change == "renamed" else {}
    other = replace(
        terms, name="u", columns=(*terms.columns[1:3], Column(name="y", type="float", measure=True))
    )
    if change == "terms":
        site.offer(table, other, y="x")
    else:
        site.offer(table.rename_columns(columns), terms, kept_positions=None, values=None, **columns)
    assert site.query_cells(f"count(*), sum({'y' if change == 'terms' else 'x'})", group_by="sex")[:3] == [
        "53 to 56",
        "earlier",
        "52",
    ]


def test_response_is_independent_of_file_format_and_row_order(site: Site, tmp_path: Path) -> None:
    table = generate_visits(0, 300, 500)
    sql = "SELECT sex, count(*), stddev(bmi), sum(cost) FROM visits GROUP BY ALL"
    site.offer(table)
    first = site.respond_to_query(sql)
    table.take(pc.sort_indices(table["cost"])).to_pandas().to_csv(tmp_path / "visits.csv")
    site.offer(read_offered_file(tmp_path / "visits.csv"))
    assert site.respond_to_query(sql) == first
    assert " to " in site.query_cells(ROWS, "admitted > DATE '2020-01-08'")[0]


@pytest.mark.slow
def test_withdrawals_corrections_and_mappings_conflict_with_earlier_results(site: Site) -> None:
    site.offer(build_people(x=range(104)), TERMS)
    assert site.query_cells("count(*), sum(x)") == ["104", "5356/104"]
    site.offer(build_people(x=range(104)), TERMS, kept_positions=list(range(1, 104)))
    assert site.query_cells("count(*), sum(x)") == ["100 to 103", "earlier"]
    site.offer(build_people(x=[50, *range(1, 104)]), TERMS)
    assert site.query_cells("count(*), sum(x)") == ["104", "earlier"]
    site.offer(build_people(x=range(104)), TERMS, values={"x": {"7": "8"}})
    assert site.query_cells("sum(x)") == ["earlier"]
    site.offer(build_people(x=range(1, 105)), TERMS)
    assert site.query_cells("sum(x)") == ["5460/104"]


def test_returns_ranges_if_history_is_lost_or_full_or_rows_are_unknown(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    aggregates = "count(*), sum(x), median(x)"
    coarse_cells = ["100 to 105", "memory", "memory"]
    assert site.query_cells(aggregates, lost=True, let_go=True) == coarse_cells
    site.query_cells(ROWS)
    with monkeypatch.context() as patch:
        patch.setattr(response_history, "LAYERS_MAX", 1)
        assert site.query_cells(aggregates) == coarse_cells
    site.offer(build_people(id=range(500, 604), n=range(200, 304)), TERMS)
    assert site.table.is_unrecognized
    assert site.query_cells(aggregates) == coarse_cells


def test_pending_draft_is_rechecked_after_restart(site: Site) -> None:
    for end in (80, 79, 50, 20):
        draft = site.draft_response(f"SELECT sex, count(*), sum(x) FROM t WHERE n < {end} GROUP BY sex")
        assert not draft.withheld
        site.history.save_draft(str(end), draft.entry)
    site.history.close()
    now = [time.time()]
    reopened_history = ResponseHistory.open(site.path, KEY, lambda: now[0])
    assert reopened_history
    site.history = reopened_history
    assert list(map(reopened_history.commit_draft, ["80", "79", "50", "80", "other"])) == [
        True,
        False,
        True,
        True,
        False,
    ]
    now[0] += DRAFT_RETENTION_S + 1
    assert not reopened_history.commit_draft("20")
    assert site.path.stat().st_mode & 0o777 == 0o600
    assert not any(word in site.path.read_bytes() for word in (b"female", b"patient"))


def test_corrupt_query_history_is_treated_as_lost(site: Site, tmp_path: Path) -> None:
    site.query_cells(ROWS)
    stored = site.path.read_bytes()
    copy = tmp_path / "copy"
    assert ResponseHistory.open(copy, KEY) is None
    assert ResponseHistory.open(site.path, b"another key") is None
    for damaged_data in (
        b"",
        b"text" * 500,
        stored[: len(stored) // 2],
        stored.replace(b"counts", b"mounts"),
    ):
        copy.write_bytes(damaged_data)
        assert ResponseHistory.open(copy, KEY) is None


@pytest.mark.slow
@pytest.mark.parametrize("last", [0, 2])
def test_sum_of_flag_column_does_not_reveal_suppressed_count(site: Site, last: int) -> None:
    site.offer(build_people(n=[*[1] * 8, last or 1, *[0] * 95]), TERMS)
    assert site.query_cells(ROWS, "n > 0") == ["9"]
    assert site.query_cells("sum(n)", group_by="sex") == ["values", "values"]

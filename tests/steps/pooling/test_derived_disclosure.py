"""Tests protection against disclosure through linearly related measures and through category codes.

An attacker could combine the sums of related measures, or the mean and standard deviation of a category's codes.
"""

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from comity.protocol.pooling.aggregates import Sum
from comity.protocol.pooling.terms import Column, TableTerms
from comity.steps.pooling.offer_warnings import describe_risks
from comity.steps.pooling.response_history import HistoryEntry, ResponseHistory
from comity.steps.tables.pandas_types import pa, pd
from pooling_sites import KEY, open_site

TRIAL = ("before", "after", "change")


@pytest.fixture
def site(tmp_path):
    with open_site(tmp_path / "memory") as opened:
        yield opened


def make_trial(dropouts=(7,), rows=120):
    rng = np.random.default_rng(0)
    frame = pd.DataFrame({"before": rng.normal(78, 12, rows), "pulse": rng.normal(70, 9, rows)})
    frame["after"] = frame.before + rng.normal(-3, 3, rows)
    frame.loc[list(dropouts), "after"] = None
    return frame.assign(change=frame.after - frame.before).round(1)


def make_codes(*counts):
    return pd.DataFrame({"code": np.random.default_rng(0).permutation(np.repeat(range(len(counts)), counts))})


def offer(site, frame, *columns):
    """Offer a table with the keys `n` and `sex`. Columns without explicit terms are measures."""
    terms = {name: Column(name, "float", measure=True) for name in frame}
    terms |= {
        c.name: c for c in (Column("n", "integer", key=True), Column("sex", "text", key=True), *columns)
    }
    frame = frame.assign(id=frame.index, n=frame.index, sex=np.where(frame.index % 2, "male", "female"))
    site.offer(
        pa.Table.from_pandas(frame, preserve_index=False), TableTerms("t", (*terms.values(),), 5, 500, "id")
    )


def query_withheld(site, *names, where="", **options):
    """Query each mean separately, and return the names of those that are withheld."""
    return [name for name in names if "/" not in site.query_cells(f"avg({name})", where, **options)[0]]


def draft_as_0_5(site, sql):
    entry = msgspec.msgpack.decode(site.draft_response(sql, let_go=True).entry, type=HistoryEntry)
    return replace(entry, layers=[replace(layer, summed=b"") for layer in entry.layers])


def release_as_0_5(site, name):
    """Record a mean as 0.5.0 did. Its layers for a count of values and for a sum were identical."""
    site.history._write_entry(draft_as_0_5(site, f"SELECT count({name}) FROM t"))


def test_table_one_withholds_only_the_measure_that_completes_a_relation(site):
    offer(site, make_trial())
    response = site.respond_to_query("DESCRIBE SELECT before, after, change, pulse FROM t GROUP BY sex")
    released = [[isinstance(row.cells[1], Sum) for row in rows] for rows in response.parts[1:]]
    assert released == [[True], [True] * 2] * 2 + [[False], [False] * 2] + [[True], [True] * 2]
    assert query_withheld(site, *TRIAL[::-1], where="n < 60") == ["change"]


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("first", range(3))
def test_relation_applies_across_queries_and_restarts(site, first):
    *others, last = TRIAL[first:] + TRIAL[:first]
    offer(site, make_trial())
    site.query_cells(f"count({last})")
    assert query_withheld(site, *others) == []
    for _ in range(2):
        assert query_withheld(site, last, *others) == [last]
        site.history.close()
        site.history = ResponseHistory.open(site.path, KEY)
        offer(site, make_trial())


@pytest.mark.mostly_slow(6)
@pytest.mark.parametrize(
    ("derive", "others"),
    [
        (lambda t: (t.before * 1.8 + 32).round().where(t.index != 3), "before"),
        (lambda t: t.before + t.after + t.pulse / 1000, "before after pulse"),
        (lambda t: t.change.where(t.index != 50, 999), "before after"),
        (lambda t: t.change.fillna(0), "before after"),
        (lambda t: t.before + 20 * (t.index == 3), "before"),
        (lambda t: (t.before + t.index).where(t.index != 3), "before"),
    ],
    ids=["unit", "total", "typo", "imputed", "one-row-differs", "via-key"],
)
def test_detects_other_relations(site, derive, others):
    offer(site, make_trial().assign(derived=derive))
    assert query_withheld(site, *others.split(), "derived") == ["derived"]


def test_detects_a_relation_implied_by_an_unreleased_measure(site):
    offer(site, make_trial().assign(gap=lambda t: t.pulse - t.before))
    assert query_withheld(site, "pulse", "gap", "after", "change") == ["change"]


@pytest.mark.slow
def test_sparse_and_skewed_columns_are_not_mistaken_for_related(site):
    rng = np.random.default_rng(0)
    columns = {f"x{n}": rng.lognormal(3, n % 3, 200) * (rng.random(200) < 0.1 + n % 2) for n in range(18)}
    offer(site, pd.DataFrame(columns).mask(rng.random((200, 18)) < 0.3))
    assert not any(map(site.table.relations.find_related, columns))


def test_related_means_are_withheld_only_for_groups_with_few_dropouts(site):
    offer(site, make_trial([7, *range(100, 112)]))
    assert query_withheld(site, *TRIAL) == query_withheld(site, *TRIAL, where="sex = 'male'") == []
    assert query_withheld(site, *TRIAL, where="n < 50") == ["after", "change"]


@pytest.mark.parametrize("released", [2, 3])
def test_correction_is_not_revealed_through_a_related_measure(site, released):
    trial = make_trial([])
    offer(site, trial)
    assert query_withheld(site, *TRIAL[:released]) == []
    trial.loc[7, ["after", "change"]] += 10
    offer(site, trial)
    assert query_withheld(site, "change") == ["change"]
    assert query_withheld(site, "before", "after", where="n > 50") == []


def test_concurrent_drafts_cannot_complete_a_relation(site):
    offer(site, make_trial())
    for name in ("change", "pulse"):
        site.history.save_draft(name, site.draft_response(f"SELECT avg({name}) FROM t").entry)
    site.query_cells("avg(before), avg(after)")
    assert (site.history.commit_draft("change"), site.history.commit_draft("pulse")) == (False, True)


def test_officer_release_of_related_sum_does_not_extend_to_subgroups(site):
    offer(site, make_trial())
    assert query_withheld(site, *TRIAL) == ["change"]
    assert query_withheld(site, "change", let_go=True) == query_withheld(site, *TRIAL) == []
    assert query_withheld(site, "change", where="n < 50") == ["change"]


@pytest.mark.parametrize("released", [2, 3])
def test_sums_released_by_0_5_count_toward_a_relation(site, released):
    offer(site, make_trial())
    for name in TRIAL[:released]:
        release_as_0_5(site, name)
    assert query_withheld(site, "change", "pulse") == ["change"]


def test_pending_sum_drafted_by_0_5_cannot_be_committed(site):
    offer(site, make_trial())
    site.history.save_draft("old", msgspec.msgpack.encode(draft_as_0_5(site, "SELECT avg(change) FROM t")))
    assert not site.history.commit_draft("old")


CODE = Column("code", "integer", key=True, measure=True)


@pytest.mark.mostly_slow(3)
@pytest.mark.parametrize("counts", [(50, 3, 50), (30, 3, 30, 4, 30, 20), (*[10] * 12, 2)])
def test_withholds_the_mean_of_a_category_with_a_rare_code(site, counts):
    offer(site, make_codes(*counts), CODE)
    assert site.query_cells("stddev(code)") == ["values", "values"]


@pytest.mark.parametrize("column", [CODE, replace(CODE, key=False)], ids=["key", "measure"])
def test_differencing_variances_does_not_reveal_code_count(site, column):
    offer(site, pd.DataFrame({"code": [0, 1, 2] * 20 + [0, 2] * 20 + [1]}), column)
    assert "/" in site.query_cells("stddev(code)")[1]
    assert "/" not in site.query_cells("stddev(code)", "n < 60")[1]


def test_released_mean_of_codes_is_tracked_as_per_code_counts(site):
    offer(site, pd.DataFrame({"code": [0, 1, 2] * 20 + [0, 2] * 20 + [1]}), CODE)
    assert site.query_cells("avg(code)") == ["101/101"]
    assert site.query_cells("count(*)", "n < 60 AND code = 1") == ["17 to 20"]


def test_measure_with_a_rare_value_keeps_its_mean_but_not_its_sd(site):
    offer(site, make_codes(30, 3, 30, 30), replace(CODE, key=False))
    assert site.query_cells("stddev(code)") == ["153/93", "values"]


def test_measure_derived_from_key_is_treated_as_category(site):
    arms = make_codes(30, 3, 30, 30).code
    offer(site, pd.DataFrame({"arm": arms.astype(str), "dose": arms**2 / 2}), Column("arm", "text", key=True))
    assert site.query_cells("avg(dose)") == ["values"]


@pytest.mark.parametrize(("rare", "expected"), [(3, "40 to 45"), (9, "42")])
def test_counts_plus_mean_released_by_0_5_do_not_reveal_rare_code(site, rare, expected):
    offer(site, make_codes(42, rare, 30, 20), CODE)
    release_as_0_5(site, "code")
    assert site.query_cells("count(*)", group_by="code")[0] == expected


def test_offer_warns_about_rare_values_and_related_columns(site):
    table = make_trial().assign(stroke=[1] * 2 + [0] * 118, diagnosis=[*"aabbccdd", *"e" * 112])
    offer(site, table, Column("stroke", "integer", key=True), Column("diagnosis", "text", key=True))
    rare, related = describe_risks(site.table, 5, ["n"])
    assert "people: stroke, diagnosis." in rare
    assert "related: before, after, change." in related
    assert not list(describe_risks(site.table, 5, ["n", "stroke", "diagnosis", "change"]))

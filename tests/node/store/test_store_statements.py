"""Tests that the store's SQL statements find their rows through indexes."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import pytest

from comity.node.store import sql_statements
from comity.node.store.queries import Store
from comity.node.store.rows import DAY_S
from comity.protocol.serialization.identifiers import sha256
from dummy_records import build_dummy_record

X = sha256(b"x")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "home" / "store.sqlite3"


def list_statements(store: Store) -> list[str]:
    """Every statement. Those with optional conditions are as the store's methods complete them."""
    written = [text for name, text in vars(sql_statements).items() if name.isupper() and name[0] != "_"]
    statements: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "_fetch_rows", lambda query, **_: statements.append(query) or [])
        store.find_by_subject(X)
        store.find_by_subject(X, "vote")
        store.find_by_subject(X, member="north", execution=True)
        store.find_by_kind("policy")
        store.find_by_kind("policy", coalition=X)
        store.find_by_kind("policy", before=(1, X))
        store.find_by_kind("policy", name="main")
        store.find_by_kind("policy", name="main", member="north")
        store.find_intent_ids(X, asset="a.example/b")
        store.find_intent_ids(X, asset="a.example/b", partition="p", member="north", before=(1, X))
        store.find_intent_ids(X, run="run", member="north", since=1)
        store.list_intents()
        store.list_intents(dedup=X)
        store.list_intents(run="run")
        store.list_intents(run="run", step="step")
        store.list_intents(status={"asking"})
        store.list_intents(status={"asking", "held"})
        store.list_runs()
        store.list_runs(same=X)
        store.list_heads("a.example/b")
        store.list_heads("a.example/b", "")
        store.list_heads("a.example/b", "", coalition=X)
        store.list_partition_heads("a.example/b", ["p", "q"], X)
        store.list_withheld(skip=0, limit=1)
        store.list_withheld("a.example/b", skip=0, limit=1)
        store.list_observations()
        store.list_observations("a.example/b")
        store.find_worst_inspection(X, "a.example/b", None, 1)
        store.find_worst_inspection(X, "a.example/b", "p", 1)
        store.count_inspections(X, "production", None, 1)
        store.count_inspections(X, "production", "a.example/b", 1)
    for text in written:
        assert "{}" not in text or any(query.startswith(text.split("{}")[0]) for query in statements), text
    return [text for text in written if "{}" not in text] + statements


def test_query_plans_have_no_unexpected_table_scans(path: Path) -> None:
    store = Store(path)
    plans = {}
    for statement in list_statements(store):
        rows = store._writer.execute(f"EXPLAIN QUERY PLAN {statement}", defaultdict(int))
        plans[statement] = [row[3] for row in rows]
    store.close()
    assert len(plans) > 30
    # The newest intents, through an index that has their order; and the highest row, which is the last one.
    # `comity node status` counts the own intents in their index: 60 ms for a million.
    allowed = {
        "SCAN intents USING INDEX intents_updated",
        "SCAN intents USING COVERING INDEX intents_status",
        # At most `limit` entries of an index.
        "SCAN counted",
        # It has at most `OBSERVATIONS_MAX` rows.
        "SCAN observations",
        # One row for each own slot, read only for a table that a query has not declared.
        "SCAN datasets",
        # Once an hour, to erase old values. Only their lengths are read.
        "SCAN withheld",
        # The doctor and the metrics count all results, and the node caches the counts.
        "SCAN inspections",
        # A partial index of the results without a record, whose number is limited.
        "SCAN inspections USING INDEX inspections_unrecorded",
        # `comity withheld` sorts them by the times of their intents.
        "SCAN withheld USING INDEX sqlite_autoindex_withheld_1",
    }
    plan_steps = {(sql, step) for sql, plan in plans.items() for step in plan} - {
        (sql_statements.LAST_ROW, "SEARCH records"),
        (sql_statements.LAST_LEAF, "SEARCH leaves"),
    }
    assert [
        (sql, step)
        for sql, step in plan_steps
        if step.startswith(("SCAN", "SEARCH")) and step not in allowed
        if step.startswith("SCAN") or "USING" not in step
    ] == []
    used = {step for plan in plans.values() for step in plan}
    # These rows could be found through another index too, by looking at many more.
    assert used >= {
        "SEARCH records USING INDEX records_name (name=? AND kind=?)",
        "SEARCH records USING INDEX records_arrival (coalition=? AND arrival>?)",
        "SEARCH records USING COVERING INDEX records_own (coalition=? AND log=? AND own_index>?)",
        "SEARCH intents USING INDEX intents_dedup (dedup=?)",
        "SEARCH intents USING INDEX intents_run (run=? AND step=?)",
        "SEARCH intents USING INDEX intents_status (status=?)",
        "SEARCH outputs USING PRIMARY KEY (asset=? AND at>? AND at<?)",
        "SEARCH outputs USING INDEX outputs_run (run=? AND at>?)",
        "SEARCH inputs USING PRIMARY KEY (version=? AND promoted=? AND row>?)",
        "SEARCH versions USING PRIMARY KEY (asset=? AND row>?)",
    }


def test_governance_record_lookup_by_name_uses_index(path: Path) -> None:
    store = Store(path)
    statements: list[str] = []
    store._reader.set_trace_callback(statements.append)
    store.find_by_kind("policy", name="main")
    store.find_by_kind("vote", name="main")
    assert ["arrival IS NOT NULL" in sql for sql in statements] == [True, False]
    store.close()


def test_decisions_are_counted_by_day(path: Path) -> None:
    day = 20_000
    records = [
        *(build_dummy_record("permit", str(at), at=day * DAY_S + at) for at in (0, 7, DAY_S - 1)),
        build_dummy_record("refusal", at=day * DAY_S),
        *(build_dummy_record("permit", f"day {offset}", at=(day + offset) * DAY_S) for offset in (-1, 2, 3)),
        build_dummy_record("vote", at=day * DAY_S),
    ]
    store = Store(path)
    store.put(records)
    counts = store.count_decisions_by_day(day * DAY_S, (day + 3) * DAY_S)
    store.close()
    assert counts == {(day, "permit"): 3, (day, "refusal"): 1, (day + 2, "permit"): 1}

"""Tests that assets that no policy covers run unchanged, even while the node is down."""

import functools
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest

import dagster_runs
from comity.dagster_bridge import GovernedFilesIOManager
from dagster_runs import get_step_failure, normalize_event_log
from fake_node import FakeNode, decide_execute

pytestmark = pytest.mark.slow_file

# What these tests make are numbers, which no IO manager binds to lineage.
materialize = functools.partial(dagster_runs.materialize, unbound_writes="allow")


def _build_pipeline() -> list[dg.AssetsDefinition]:
    """Assets of every kind, one of which fails and is retried."""
    attempts: list[int] = []

    @dg.asset(metadata={"kept": "as it is"})
    def raw() -> int:
        return 1

    @dg.asset(retry_policy=dg.RetryPolicy(max_retries=1))
    def doubled(context: dg.AssetExecutionContext, raw: int) -> dg.Output[int]:
        context.log.info("doubling")
        context.add_output_metadata({"rows": 2})
        attempts.append(1)
        if len(attempts) == 1:
            raise ValueError("once")
        return dg.Output(2 * raw, metadata={"by": "hand"})

    @dg.multi_asset(specs=[dg.AssetSpec("left", deps=["doubled"]), dg.AssetSpec("right")])
    def pair() -> Iterator[dg.MaterializeResult[Any]]:
        yield dg.MaterializeResult(asset_key="left", metadata={"n": 1})
        yield dg.MaterializeResult(asset_key="right")

    @dg.op
    def add(raw: int) -> int:
        return raw + 1

    @dg.op
    def negate(value: int) -> int:
        return -value

    def graph(raw: int) -> int:
        return negate(add(raw))

    @dg.asset
    async def later(raw: int) -> int:
        return raw

    @dg.asset_check(asset=raw)
    def positive(raw: int) -> dg.AssetCheckResult:
        return dg.AssetCheckResult(passed=raw > 0, metadata={"value": raw})

    @dg.asset(deps=[raw])
    def failing() -> None:
        raise RuntimeError("always")

    return [raw, doubled, pair, dg.graph_asset(name="counted")(graph), later, positive, failing]


def test_event_log_is_identical_with_and_without_govern(node: FakeNode) -> None:
    plain = dg.materialize(_build_pipeline(), raise_on_error=False)
    governed = materialize(node, *_build_pipeline())
    assert len(node.steps) >= 8
    assert [event for event in normalize_event_log(governed) if "comity" in event] == []
    assert normalize_event_log(governed) == normalize_event_log(plain)
    # The comparison can fail: a governed run differs.
    node.default_decision = decide_execute
    assert normalize_event_log(materialize(node, *_build_pipeline())) != normalize_event_log(plain)


def test_governed_asset_does_not_affect_ungoverned_assets_in_same_run(node: FakeNode) -> None:
    plain = dg.materialize(_build_pipeline(), raise_on_error=False)
    node.decisions = {"later": decide_execute}
    governed = materialize(node, *_build_pipeline(), unbound_reads="allow")
    governed_events = [event for event in normalize_event_log(governed) if '"step_key": "later"' not in event]
    assert governed_events == [
        event for event in normalize_event_log(plain) if '"step_key": "later"' not in event
    ]


def test_ungoverned_assets_run_unchanged_while_node_is_down(home: Path) -> None:
    node = FakeNode(home)
    node.set_governed_patterns("clinic-north.example/released", "clinic-south.example/**")
    outage_result = materialize(node, *_build_pipeline())
    assert normalize_event_log(outage_result) == normalize_event_log(
        dg.materialize(_build_pipeline(), raise_on_error=False)
    )


def _build_chain() -> list[dg.AssetsDefinition]:
    @dg.asset
    def released() -> int:
        return 1

    @dg.asset
    def cleaned(released: int) -> int:
        return released

    @dg.asset
    def report(cleaned: int) -> int:
        return cleaned

    @dg.asset
    def menu() -> int:
        return 1

    return [released, cleaned, report, menu]


@pytest.mark.parametrize(
    "pattern", ["clinic-north.example/released", "*/released", "clinic-north.example/rel*"]
)
def test_governed_asset_fails_while_node_is_down(home: Path, pattern: str) -> None:
    node = FakeNode(home)
    node.set_governed_patterns(pattern)
    matches = not pattern.endswith("rel*")  # a star stands for a whole part, never for a piece of one
    result = materialize(node, *_build_chain())
    assert result.success is not matches
    if matches:
        assert "No Comity node is listening" in get_step_failure(result, "released")[0]


def test_descendant_of_governed_asset_fails_while_node_is_down(node: FakeNode, home: Path) -> None:
    with dg.DagsterInstance.ephemeral() as instance:
        node.set_governed_patterns("clinic-north.example/released")
        assert materialize(node, *_build_chain(), instance=instance).success
        node.socket.rename(home / "elsewhere")
        try:
            result = materialize(node, *_build_chain(), select=["report", "menu"], instance=instance)
        finally:
            (home / "elsewhere").rename(node.socket)
    assert "No Comity node is listening" in get_step_failure(result, "report")[0]
    assert [event.step_key for event in result.all_events if event.is_step_success] == ["menu"]


@pytest.mark.quick
@pytest.mark.mostly_slow(4)
@pytest.mark.parametrize("content", ["{", "[]", '{"patterns": ["a"]}', '{"member": 1, "patterns": []}'])
def test_corrupt_governed_asset_list_fails_closed(home: Path, content: str) -> None:
    (home / "governed.json").write_text(content)
    assert (
        "No Comity node is listening"
        in get_step_failure(materialize(FakeNode(home), *_build_chain()), "menu")[0]
    )


def test_ungoverned_tables_are_plain_files(node: FakeNode, tmp_path: Path) -> None:
    @dg.asset
    def menu() -> pd.DataFrame:
        return pd.DataFrame({"dish": ["soup"]})

    @dg.asset
    def card(menu: pd.DataFrame) -> pd.DataFrame:
        return menu.assign(price=3)

    resources = {"io_manager": GovernedFilesIOManager(base=str(tmp_path), format="csv")}
    result = materialize(node, menu, card, resources=resources)
    assert result.success
    assert (tmp_path / "card.csv").read_text() == 'dish,price\n"soup",3\n'
    assert sorted(path.name for path in tmp_path.iterdir()) == ["card.csv", "menu.csv"]
    assert [event for event in normalize_event_log(result) if "comity/" in event] == []
    assert (node.reads, node.materializations) == ([], [])

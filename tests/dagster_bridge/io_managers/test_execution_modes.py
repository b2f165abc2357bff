"""Tests that output of isolated, sampled, dry-run, and preview steps never replaces the production version."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.dagster_bridge import GovernedFilesIOManager, WrittenFile
from comity.node.client import CodedReason, ExecutionModePrediction, StepRequest, StepResponse
from comity.steps.storage.samples_and_previews import SAMPLE_ROWS_MAX, sample_rows
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from fake_node import MEMBER, FakeNode, create_fake_node_directory, decide_execute, make_restrict_decider

pytestmark = [
    pytest.mark.slow_file,
    pytest.mark.filterwarnings("ignore::dagster.BetaWarning", "ignore::dagster.PreviewWarning"),
]

ROWS = 2_500


@pytest.fixture
def node() -> Iterator[FakeNode]:
    with (
        create_fake_node_directory() as home,
        FakeNode(home, default_decision=decide_execute).serve() as fake_node,
    ):
        yield fake_node


def make_mode_decider(
    mode: Any, decide: Callable[[StepRequest], StepResponse] = decide_execute
) -> Callable[[StepRequest], StepResponse]:
    """A decision for one way, with what was looked at before it was chosen."""

    def decide_with_mode(request: StepRequest) -> StepResponse:
        predictions = [
            ExecutionModePrediction(mode, "execute", chosen=True),
            ExecutionModePrediction("staged", "refuse", causes=[CodedReason("only_apart")]),
        ]
        return dataclasses.replace(decide(request), way=mode, ways=predictions, way_reason="it goes")

    return decide_with_mode


class LocalStore:
    def __init__(self, folder: Path) -> None:
        self.base = folder / "own"
        self.exchange = folder / "exchange"
        self.scratch = folder / "scratch.parquet"
        self.resources = {
            "io_manager": GovernedFilesIOManager(
                base=str(self.base), exchange=str(self.exchange), publish=["released"]
            )
        }

    def file(self, name: str = "released", mode: str = "") -> Path:
        return (self.base / ".apart" / mode if mode else self.base) / f"{name}.parquet"

    def list_files(self) -> list[str]:
        return sorted(
            str(path.relative_to(self.base.parent))
            for folder in (self.base, self.exchange)
            for path in folder.rglob("*")
            if path.is_file()
        )


@pytest.fixture
def store(tmp_path: Path) -> LocalStore:
    return LocalStore(tmp_path)


def build_frame(rows: int = ROWS) -> pd.DataFrame:
    return pd.DataFrame({"n": range(rows), "sex": [index % 2 for index in range(rows)]})


def build_writing_asset(store: LocalStore) -> dg.AssetsDefinition:
    @dg.asset(name="released")
    def written() -> WrittenFile:
        build_frame().to_parquet(store.scratch)
        return WrittenFile(store.scratch)

    return written


@pytest.fixture
def released_asset() -> dg.AssetsDefinition:
    @dg.asset
    def released() -> pd.DataFrame:
        return build_frame()

    return released


@pytest.fixture
def seen_row_counts() -> list[int]:
    """The numbers of rows that `counted_asset` has read."""
    return []


@pytest.fixture
def counted_asset(seen_row_counts: list[int]) -> dg.AssetsDefinition:
    @dg.asset
    def counted(released: pd.DataFrame) -> pd.DataFrame:
        seen_row_counts.append(len(released))
        return released

    return counted


@pytest.mark.quick
def test_dry_run_output_is_verified_reported_and_discarded(
    node: FakeNode, store: LocalStore, released_asset: dg.AssetsDefinition
) -> None:
    node.decisions["released"] = make_mode_decider("dry_run")
    result = materialize(node, released_asset, resources=store.resources)
    assert result.success
    (discard,) = node.discards
    assert (discard.passed, [cause.code for cause in discard.causes]) == (True, ["dry_run"])
    assert (discard.rows, discard.columns) == (ROWS, ["n", "sex"])
    assert node.materializations == []
    assert store.list_files() == []
    metadata = get_materialization_metadata(result)["released"]
    assert (metadata["comity/way"], metadata["comity/way_reason"]) == ("dry_run", "it goes")
    assert [(prediction["way"], prediction["chosen"]) for prediction in metadata["comity/ways"]] == [
        ("dry_run", True),
        ("staged", False),
    ]


@pytest.mark.quick
def test_dry_run_reports_permit_violation(node: FakeNode, store: LocalStore) -> None:
    node.decisions["released"] = make_mode_decider("dry_run", make_restrict_decider(["n"]))
    result = materialize(node, build_writing_asset(store), resources=store.resources)
    assert "was discarded" in get_step_failure(result, "released")[0]
    (discard,) = node.discards
    assert (discard.passed, [cause.code for cause in discard.causes]) == (
        False,
        ["staged_column_not_permitted"],
    )


@pytest.mark.parametrize("mode", ["isolated", "sampled"])
def test_isolated_and_sampled_runs_leave_production_files_unchanged(
    node: FakeNode, store: LocalStore, mode: str, released_asset: dg.AssetsDefinition
) -> None:
    assert materialize(node, released_asset, resources=store.resources).success
    before = {name: Path(store.base.parent / name).read_bytes() for name in store.list_files()}
    node.decisions["released"] = make_mode_decider(mode)
    assert materialize(node, released_asset, resources=store.resources).success
    after = {name: Path(store.base.parent / name).read_bytes() for name in store.list_files()}
    assert {name: data for name, data in after.items() if "/.apart/" not in name} == before
    rows = len(pd.read_parquet(store.file(mode=mode)))
    assert rows == (ROWS if mode == "isolated" else SAMPLE_ROWS_MAX)
    assert node.materializations[-1].rows == rows


def test_directly_written_file_is_sampled(node: FakeNode, store: LocalStore) -> None:
    node.decisions["released"] = make_mode_decider("sampled")
    assert materialize(node, build_writing_asset(store), resources=store.resources).success
    assert len(pd.read_parquet(store.file(mode="sampled"))) == SAMPLE_ROWS_MAX


def test_obligations_are_applied_after_sampling(node: FakeNode, store: LocalStore) -> None:
    """Groups that the whole table fills, and a sample of it does not."""
    min_group_rule = CodedReason("min_group_rows", {"column": "n", "rows": 2})
    node.decisions["released"] = make_mode_decider("sampled", make_restrict_decider(["n"], min_group_rule))

    @dg.asset(name="released")
    def doubled() -> pd.DataFrame:
        return pd.DataFrame({"n": [index // 2 for index in range(2 * SAMPLE_ROWS_MAX)]})

    assert materialize(node, doubled, resources=store.resources).success
    assert len(pd.read_parquet(store.file(mode="sampled"))) == 0
    assert node.materializations[-1].rows == 0


def test_sampled_step_reads_sampled_upstream_output(
    counted_asset: dg.AssetsDefinition,
    seen_row_counts: list[int],
    node: FakeNode,
    store: LocalStore,
    released_asset: dg.AssetsDefinition,
) -> None:
    assert materialize(node, released_asset, resources=store.resources).success
    for name in ("released", "counted"):
        node.decisions[name] = make_mode_decider("sampled")
    assert materialize(node, released_asset, counted_asset, resources=store.resources).success
    assert seen_row_counts == [SAMPLE_ROWS_MAX]
    assert store.file("counted", "sampled").exists()
    assert not store.file("counted").exists()


@pytest.mark.quick
def test_reading_sampled_version_does_not_publish_it(
    counted_asset: dg.AssetsDefinition,
    node: FakeNode,
    store: LocalStore,
    released_asset: dg.AssetsDefinition,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    assert materialize(node, released_asset, resources=store.resources).success
    (copy,) = store.exchange.rglob("released.parquet")
    before = copy.read_bytes()
    for name in ("released", "counted"):
        node.decisions[name] = make_mode_decider("sampled")
    assert materialize(node, released_asset, counted_asset, resources=store.resources).success
    assert copy.read_bytes() == before


def test_preview_output_is_stored_separately_and_read_within_preview(
    counted_asset: dg.AssetsDefinition,
    seen_row_counts: list[int],
    node: FakeNode,
    store: LocalStore,
    released_asset: dg.AssetsDefinition,
) -> None:
    assert materialize(node, released_asset, resources=store.resources).success
    before = store.list_files()
    production_bytes = store.file().read_bytes()
    for name in ("released", "counted"):
        node.decisions[name] = lambda request: dataclasses.replace(
            decide_execute(request), apart="preview/pr-12"
        )

    @dg.asset(name="released")
    def changed() -> pd.DataFrame:
        return build_frame(7)

    result = materialize(node, changed, counted_asset, resources=store.resources)
    assert result.success
    assert get_materialization_metadata(result)["released"]["comity/realm"] == "preview/pr-12"
    assert seen_row_counts == [7]
    assert store.file().read_bytes() == production_bytes
    assert len(pd.read_parquet(store.file(mode="preview/pr-12"))) == 7
    assert [name for name in store.list_files() if "/.apart/preview/pr-12/" not in name] == before


@pytest.mark.quick
def test_asset_check_in_preview_reads_preview_version(
    node: FakeNode, store: LocalStore, released_asset: dg.AssetsDefinition
) -> None:
    seen_row_counts: list[int] = []

    @dg.asset(name="released")
    def changed() -> pd.DataFrame:
        return build_frame(7)

    @dg.asset_check(asset=changed)
    def looked_at(released: pd.DataFrame) -> dg.AssetCheckResult:
        seen_row_counts.append(len(released))
        return dg.AssetCheckResult(passed=True)

    assert materialize(node, released_asset, resources=store.resources).success
    node.decisions["released"] = lambda request: dataclasses.replace(
        decide_execute(request), apart="preview/pr-12"
    )
    node.decisions["released_looked_at"] = lambda _: StepResponse(
        "", "ungoverned", governed_inputs=[f"{MEMBER}/released"], apart="preview/pr-12"
    )
    assert materialize(node, changed, looked_at, resources=store.resources).success
    assert seen_row_counts == [7]
    assert node.reads[-1].realm == "preview/pr-12"


def test_isolated_step_falls_back_to_production_input(
    counted_asset: dg.AssetsDefinition,
    seen_row_counts: list[int],
    node: FakeNode,
    store: LocalStore,
    released_asset: dg.AssetsDefinition,
) -> None:
    assert materialize(node, released_asset, resources=store.resources).success
    node.decisions["counted"] = make_mode_decider("isolated")
    assert materialize(
        node, released_asset, counted_asset, select=["counted"], resources=store.resources
    ).success
    assert seen_row_counts == [ROWS]


@pytest.mark.quick
def test_isolated_step_is_refused_if_io_manager_cannot_isolate(
    node: FakeNode, store: LocalStore, tmp_path: Path, released_asset: dg.AssetsDefinition
) -> None:
    """The definitions said that it can, and the run was given another resource."""
    node.decisions["released"] = make_mode_decider("isolated")
    resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path / "other"))}
    result = materialize(node, released_asset, resources=resources, unbound_writes="allow")
    text, metadata = get_step_failure(result, "released")
    assert "kept separate from production data (execution mode isolated)" in text
    assert metadata["comity/causes"][0]["code"] == "not_kept_apart"
    assert node.starts == []
    assert not (tmp_path / "other").exists()


def test_step_request_states_which_outputs_support_isolation(
    node: FakeNode, store: LocalStore, released_asset: dg.AssetsDefinition
) -> None:
    @dg.asset(io_manager_key="plain")
    def pickled() -> int:
        return 1

    resources = {**store.resources, "plain": dg.FilesystemIOManager(base_dir=str(store.base))}
    defs = dg.Definitions(assets=[released_asset, pickled], resources=resources)
    from comity.dagster_bridge import govern

    govern(defs, home=node.home, wait_max_s=0.0, unbound_writes="allow")
    dg.materialize([released_asset, pickled], resources=resources, raise_on_error=False)
    isolates_by_step = {step.step: step.outputs[0].isolates for step in node.steps}
    assert isolates_by_step == {"released": True, "pickled": False}


@given(st.integers(0, 3 * SAMPLE_ROWS_MAX))
def test_sample_is_bounded_ordered_and_deterministic(rows: int) -> None:
    table = build_frame(rows)
    sample = sample_rows(table)
    other = sample_rows(table.copy())
    assert sample.equals(other)
    assert sample.num_rows == min(rows, SAMPLE_ROWS_MAX)
    numbers = sample.column("n").to_pylist()
    assert numbers == sorted(set(numbers))
    assert numbers[:1] == list(range(min(rows, 1)))

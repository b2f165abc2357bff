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
    with create_fake_node_directory() as home, FakeNode(home, otherwise=decide_execute).serve() as running:
        yield running


def in_way(
    way: Any, decide: Callable[[StepRequest], StepResponse] = decide_execute
) -> Callable[[StepRequest], StepResponse]:
    """A decision for one way, with what was looked at before it was chosen."""

    def decided(form: StepRequest) -> StepResponse:
        tried = [
            ExecutionModePrediction(way, "execute", chosen=True),
            ExecutionModePrediction("staged", "refuse", causes=[CodedReason("only_apart")]),
        ]
        return dataclasses.replace(decide(form), way=way, ways=tried, way_reason="it goes")

    return decided


class Own:
    def __init__(self, folder: Path) -> None:
        self.base = folder / "own"
        self.exchange = folder / "exchange"
        self.scratch = folder / "scratch.parquet"
        self.resources = {
            "io_manager": GovernedFilesIOManager(
                base=str(self.base), exchange=str(self.exchange), publish=["released"]
            )
        }

    def file(self, name: str = "released", way: str = "") -> Path:
        return (self.base / ".apart" / way if way else self.base) / f"{name}.parquet"

    def everything(self) -> list[str]:
        return sorted(
            str(path.relative_to(self.base.parent))
            for folder in (self.base, self.exchange)
            for path in folder.rglob("*")
            if path.is_file()
        )


@pytest.fixture
def own(tmp_path: Path) -> Own:
    return Own(tmp_path)


def frame(rows: int = ROWS) -> pd.DataFrame:
    return pd.DataFrame({"n": range(rows), "sex": [each % 2 for each in range(rows)]})


def writing(own: Own) -> dg.AssetsDefinition:
    @dg.asset(name="released")
    def written() -> WrittenFile:
        frame().to_parquet(own.scratch)
        return WrittenFile(own.scratch)

    return written


@pytest.fixture
def released() -> dg.AssetsDefinition:
    @dg.asset
    def released() -> pd.DataFrame:
        return frame()

    return released


@pytest.fixture
def seen() -> list[int]:
    """The numbers of rows that `counted` has read."""
    return []


@pytest.fixture
def counted(seen: list[int]) -> dg.AssetsDefinition:
    @dg.asset
    def counted(released: pd.DataFrame) -> pd.DataFrame:
        seen.append(len(released))
        return released

    return counted


@pytest.mark.quick
def test_dry_run_output_is_verified_reported_and_discarded(
    node: FakeNode, own: Own, released: dg.AssetsDefinition
) -> None:
    node.decisions["released"] = in_way("dry_run")
    result = materialize(node, released, resources=own.resources)
    assert result.success
    (said,) = node.discards
    assert (said.passed, [cause.code for cause in said.causes]) == (True, ["dry_run"])
    assert (said.rows, said.columns) == (ROWS, ["n", "sex"])
    assert node.materializations == []
    assert own.everything() == []
    metadata = get_materialization_metadata(result)["released"]
    assert (metadata["comity/way"], metadata["comity/way_reason"]) == ("dry_run", "it goes")
    assert [(each["way"], each["chosen"]) for each in metadata["comity/ways"]] == [
        ("dry_run", True),
        ("staged", False),
    ]


@pytest.mark.quick
def test_dry_run_reports_permit_violation(node: FakeNode, own: Own) -> None:
    node.decisions["released"] = in_way("dry_run", make_restrict_decider(["n"]))
    result = materialize(node, writing(own), resources=own.resources)
    assert "was discarded" in get_step_failure(result, "released")[0]
    (said,) = node.discards
    assert (said.passed, [cause.code for cause in said.causes]) == (False, ["staged_column_not_permitted"])


@pytest.mark.parametrize("way", ["isolated", "sampled"])
def test_isolated_and_sampled_runs_leave_production_files_unchanged(
    node: FakeNode, own: Own, way: str, released: dg.AssetsDefinition
) -> None:
    assert materialize(node, released, resources=own.resources).success
    before = {name: Path(own.base.parent / name).read_bytes() for name in own.everything()}
    node.decisions["released"] = in_way(way)
    assert materialize(node, released, resources=own.resources).success
    after = {name: Path(own.base.parent / name).read_bytes() for name in own.everything()}
    assert {name: data for name, data in after.items() if "/.apart/" not in name} == before
    rows = len(pd.read_parquet(own.file(way=way)))
    assert rows == (ROWS if way == "isolated" else SAMPLE_ROWS_MAX)
    assert node.materializations[-1].rows == rows


def test_directly_written_file_is_sampled(node: FakeNode, own: Own) -> None:
    node.decisions["released"] = in_way("sampled")
    assert materialize(node, writing(own), resources=own.resources).success
    assert len(pd.read_parquet(own.file(way="sampled"))) == SAMPLE_ROWS_MAX


def test_obligations_are_applied_after_sampling(node: FakeNode, own: Own) -> None:
    """Groups that the whole table fills, and a sample of it does not."""
    small = CodedReason("min_group_rows", {"column": "n", "rows": 2})
    node.decisions["released"] = in_way("sampled", make_restrict_decider(["n"], small))

    @dg.asset(name="released")
    def doubled() -> pd.DataFrame:
        return pd.DataFrame({"n": [each // 2 for each in range(2 * SAMPLE_ROWS_MAX)]})

    assert materialize(node, doubled, resources=own.resources).success
    assert len(pd.read_parquet(own.file(way="sampled"))) == 0
    assert node.materializations[-1].rows == 0


def test_sampled_step_reads_sampled_upstream_output(
    counted: dg.AssetsDefinition, seen: list[int], node: FakeNode, own: Own, released: dg.AssetsDefinition
) -> None:
    assert materialize(node, released, resources=own.resources).success
    for name in ("released", "counted"):
        node.decisions[name] = in_way("sampled")
    assert materialize(node, released, counted, resources=own.resources).success
    assert seen == [SAMPLE_ROWS_MAX]
    assert own.file("counted", "sampled").exists()
    assert not own.file("counted").exists()


@pytest.mark.quick
def test_reading_sampled_version_does_not_publish_it(
    counted: dg.AssetsDefinition,
    node: FakeNode,
    own: Own,
    released: dg.AssetsDefinition,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    assert materialize(node, released, resources=own.resources).success
    (copy,) = own.exchange.rglob("released.parquet")
    before = copy.read_bytes()
    for name in ("released", "counted"):
        node.decisions[name] = in_way("sampled")
    assert materialize(node, released, counted, resources=own.resources).success
    assert copy.read_bytes() == before


def test_preview_output_is_stored_separately_and_read_within_preview(
    counted: dg.AssetsDefinition, seen: list[int], node: FakeNode, own: Own, released: dg.AssetsDefinition
) -> None:
    assert materialize(node, released, resources=own.resources).success
    before = own.everything()
    production = own.file().read_bytes()
    for name in ("released", "counted"):
        node.decisions[name] = lambda form: dataclasses.replace(decide_execute(form), apart="preview/pr-12")

    @dg.asset(name="released")
    def changed() -> pd.DataFrame:
        return frame(7)

    result = materialize(node, changed, counted, resources=own.resources)
    assert result.success
    assert get_materialization_metadata(result)["released"]["comity/realm"] == "preview/pr-12"
    assert seen == [7]
    assert own.file().read_bytes() == production
    assert len(pd.read_parquet(own.file(way="preview/pr-12"))) == 7
    assert [name for name in own.everything() if "/.apart/preview/pr-12/" not in name] == before


@pytest.mark.quick
def test_asset_check_in_preview_reads_preview_version(
    node: FakeNode, own: Own, released: dg.AssetsDefinition
) -> None:
    seen: list[int] = []

    @dg.asset(name="released")
    def changed() -> pd.DataFrame:
        return frame(7)

    @dg.asset_check(asset=changed)
    def looked_at(released: pd.DataFrame) -> dg.AssetCheckResult:
        seen.append(len(released))
        return dg.AssetCheckResult(passed=True)

    assert materialize(node, released, resources=own.resources).success
    node.decisions["released"] = lambda form: dataclasses.replace(decide_execute(form), apart="preview/pr-12")
    node.decisions["released_looked_at"] = lambda _: StepResponse(
        "", "ungoverned", governed_inputs=[f"{MEMBER}/released"], apart="preview/pr-12"
    )
    assert materialize(node, changed, looked_at, resources=own.resources).success
    assert seen == [7]
    assert node.reads[-1].realm == "preview/pr-12"


def test_isolated_step_falls_back_to_production_input(
    counted: dg.AssetsDefinition, seen: list[int], node: FakeNode, own: Own, released: dg.AssetsDefinition
) -> None:
    assert materialize(node, released, resources=own.resources).success
    node.decisions["counted"] = in_way("isolated")
    assert materialize(node, released, counted, select=["counted"], resources=own.resources).success
    assert seen == [ROWS]


@pytest.mark.quick
def test_isolated_step_is_refused_if_io_manager_cannot_isolate(
    node: FakeNode, own: Own, tmp_path: Path, released: dg.AssetsDefinition
) -> None:
    """The definitions said that it can, and the run was given another resource."""
    node.decisions["released"] = in_way("isolated")
    resources = {"io_manager": dg.FilesystemIOManager(base_dir=str(tmp_path / "other"))}
    result = materialize(node, released, resources=resources, unbound_writes="allow")
    text, metadata = get_step_failure(result, "released")
    assert "kept separate from production data (execution mode isolated)" in text
    assert metadata["comity/causes"][0]["code"] == "not_kept_apart"
    assert node.starts == []
    assert not (tmp_path / "other").exists()


def test_step_request_states_which_outputs_support_isolation(
    node: FakeNode, own: Own, released: dg.AssetsDefinition
) -> None:
    @dg.asset(io_manager_key="plain")
    def pickled() -> int:
        return 1

    resources = {**own.resources, "plain": dg.FilesystemIOManager(base_dir=str(own.base))}
    defs = dg.Definitions(assets=[released, pickled], resources=resources)
    from comity.dagster_bridge import govern

    govern(defs, home=node.home, wait_max_s=0.0, unbound_writes="allow")
    dg.materialize([released, pickled], resources=resources, raise_on_error=False)
    said = {step.step: step.outputs[0].isolates for step in node.steps}
    assert said == {"released": True, "pickled": False}


@given(st.integers(0, 3 * SAMPLE_ROWS_MAX))
def test_sample_is_bounded_ordered_and_deterministic(rows: int) -> None:
    table = frame(rows)
    one = sample_rows(table)
    other = sample_rows(table.copy())
    assert one.equals(other)
    assert one.num_rows == min(rows, SAMPLE_ROWS_MAX)
    numbers = one.column("n").to_pylist()
    assert numbers == sorted(set(numbers))
    assert numbers[:1] == list(range(min(rows, 1)))

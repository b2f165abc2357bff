"""Tests the files IO manager, which applies permits on write, verifies on read, and exchanges files with partners."""

import base64
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from comity.dagster_bridge import GovernedFilesIOManager, ReadRefused, govern
from comity.node.client.step_schemas import (
    CodedReason,
    ReadRequest,
    StartRequest,
    StartResponse,
    StepRequest,
    StepResponse,
    WithheldData,
)
from dagster_runs import get_materialization_metadata, get_step_failure, materialize
from fake_node import (
    FakeNode,
    ScriptedApiError,
    decide_execute,
    decide_refuse,
    decide_ungoverned,
    make_restrict_decider,
)

pytestmark = [pytest.mark.slow_file, pytest.mark.usefixtures("permit_all_steps")]

COLUMNS = ["time", "sex"]


def build_min_group_obligation() -> CodedReason:
    return CodedReason("min_group_rows", {"column": "inst", "rows": 2})


def build_patients_table() -> pd.DataFrame:
    return pd.DataFrame(
        {"inst": [1, 1, 3, 3, 4, None], "time": [5, 6, 7, 8, 9, 10], "sex": [1, 2, 1, 2, 1, 2]}
    )


def build_released_asset() -> dg.AssetsDefinition:
    """A new asset that nothing governs yet."""

    @dg.asset(name="released")
    def made() -> pd.DataFrame:
        return build_patients_table()

    return made


def get_first_cause(result: dg.ExecuteInProcessResult, step: str) -> str:
    return get_step_failure(result, step)[1]["comity/causes"][0]["code"]


class StorageDirs:
    """An organization's own directory, and the one that it shares."""

    def __init__(self, folder: Path) -> None:
        self.base = folder / "own"
        self.exchange = folder / "exchange"

    def resources(self, **options: Any) -> dict[str, Any]:
        options = {"base": str(self.base), "exchange": str(self.exchange), **options}
        return {"io_manager": GovernedFilesIOManager(**options)}


@pytest.fixture
def dirs(tmp_path: Path) -> StorageDirs:
    return StorageDirs(tmp_path)


@pytest.mark.quick
def test_write_fails_if_directory_exists_at_file_path(node: FakeNode, dirs: StorageDirs) -> None:
    # As programs leave it that write a table in parts.
    (dirs.base / "released.parquet" / "part-0").mkdir(parents=True)
    result = materialize(node, build_released_asset(), resources=dirs.resources())
    assert (
        "released.parquet, because a directory with that name exists"
        in get_step_failure(result, "released")[0]
    )
    assert node.materializations == []


def test_withheld_rows_and_columns_are_never_written(node: FakeNode, dirs: StorageDirs) -> None:
    node.default_decision = make_restrict_decider(COLUMNS, build_min_group_obligation())
    result = materialize(node, build_released_asset(), resources=dirs.resources(publish=["released"]))
    assert result.success
    written = dirs.base / "released.parquet"
    table = pq.read_table(written)
    assert table.to_pydict() == {"time": [5, 6, 7, 8], "sex": [1, 2, 1, 2]}
    assert b"inst" not in written.read_bytes()
    (materialization,) = node.materializations
    assert (materialization.asset, materialization.rows, materialization.columns) == (
        "clinic-north.example/released",
        4,
        COLUMNS,
    )
    assert materialization.digest == hashlib.sha256(written.read_bytes()).hexdigest()
    assert (materialization.size, materialization.media_type) == (
        written.stat().st_size,
        "application/vnd.apache.parquet",
    )
    assert materialization.withheld == [WithheldData("min_group_rows", "inst", 2, ["4", "null"])]
    metadata = get_materialization_metadata(result)["released"]
    assert metadata["comity/outcome"] == "restrict"
    assert metadata["comity/content"] == "bound"
    assert metadata["comity/columns_withheld"] == ["inst"]
    assert metadata["comity/rows_withheld"] == 2
    assert (
        next(iter(metadata.values()))
        == "Allowed with restrictions. Withheld columns: inst. Rows filtered out: 2."
    )
    assert metadata["comity/record"] == "0" * 64
    assert metadata["comity/obligations"][0]["parameters"] == {"column": "inst", "rows": 2}
    # Which values were withheld stays with the node.
    assert "null" not in str(metadata)


def test_start_is_recorded_before_any_file_is_written(node: FakeNode, dirs: StorageDirs) -> None:
    seen: list[list[str]] = []

    def handle_start(request: StartRequest) -> StartResponse:
        seen.append([path.name for path in dirs.base.glob("*")])
        return StartResponse(start="57" * 32, attempt=1)

    node.starts = [handle_start]
    assert materialize(node, build_released_asset(), resources=dirs.resources()).success
    assert seen == [[]]
    paths = [where for where, _ in node.calls]
    assert paths.index("/v1/starts") < paths.index("/v1/actuations")


def test_denied_start_writes_no_file(node: FakeNode, dirs: StorageDirs) -> None:
    def deny_start(request: StartRequest) -> StartResponse:
        raise ScriptedApiError(409, "adverse_held", "a revocation is held")

    node.starts = [deny_start]
    assert not materialize(node, build_released_asset(), resources=dirs.resources()).success
    assert not dirs.base.exists()


@pytest.mark.parametrize(
    ("obligation", "code"),
    [
        (CodedReason("watermark", {"strength": 3}), "obligation_unknown"),
        (CodedReason("min_group_rows", {"column": "site", "rows": 5}), "obligation_column_missing"),
        (CodedReason("min_group_rows", {"column": "inst"}), "obligation_invalid"),
        (CodedReason("min_group_rows", {"column": "inst", "rows": "many"}), "obligation_invalid"),
        (CodedReason("min_group_rows", {"column": "inst", "rows": 0}), "obligation_invalid"),
        (CodedReason("min_group_rows", {"column": "inst", "rows": 5, "noise": 1}), "obligation_invalid"),
    ],
)
def test_unsatisfiable_obligation_stops_write(
    node: FakeNode, dirs: StorageDirs, obligation: CodedReason, code: str
) -> None:
    node.default_decision = make_restrict_decider(COLUMNS, obligation)
    result = materialize(node, build_released_asset(), resources=dirs.resources())
    assert get_first_cause(result, "released") == code
    assert not dirs.base.exists()
    assert (node.materializations, node.discards) == ([], [])
    # Only what the table has is known after the work alone.
    assert len(node.list_requests("/v1/starts", StartRequest)) == (code == "obligation_column_missing")


def test_result_without_value_is_refused_under_restriction(node: FakeNode, dirs: StorageDirs) -> None:
    @dg.asset(name="released")
    def made() -> dg.MaterializeResult[Any]:
        return dg.MaterializeResult()

    node.default_decision = make_restrict_decider(COLUMNS)
    result = materialize(node, made, resources=dirs.resources())
    assert get_first_cause(result, "released") == "restriction_not_enforceable"
    assert get_materialization_metadata(result) == {}


def test_result_without_value_is_recorded_without_content_hash(node: FakeNode, dirs: StorageDirs) -> None:
    @dg.asset(name="released")
    def made() -> dg.MaterializeResult[Any]:
        return dg.MaterializeResult(metadata={"by": "hand"})

    metadata = get_materialization_metadata(materialize(node, made, resources=dirs.resources()))["released"]
    assert (metadata["comity/content"], metadata["by"]) == ("not bound", "hand")
    assert [materialization.bound_by for materialization in node.materializations] == ["nothing"]


def build_pooled_asset(source: dg.AssetSpec | dg.AssetsDefinition, seen: list[object]) -> dg.AssetsDefinition:
    @dg.asset(name="pooled", ins={"north": dg.AssetIn(key=source.key)})
    def pooled(north: pd.DataFrame) -> pd.DataFrame:
        seen.append(north)
        return north

    return pooled


def read_as_partner(node: FakeNode, seen: list[object], resources: Any) -> dg.ExecuteInProcessResult:
    partner = dg.AssetSpec("north", metadata={"comity/asset": "clinic-north.example/released"})
    return materialize(node, partner, build_pooled_asset(partner, seen), resources=resources)


def test_input_is_verified_and_listed_in_lineage(node: FakeNode, dirs: StorageDirs) -> None:
    asset = build_released_asset()
    seen = list[object]()
    result = materialize(node, asset, build_pooled_asset(asset, seen), resources=dirs.resources())
    assert result.success
    (read,) = node.reads
    assert (read.asset, read.intent) == ("released", node.materializations[1].intent)
    file = (dirs.base / "released.parquet").read_bytes()
    assert (read.digest, read.size) == (hashlib.sha256(file).hexdigest(), len(file))
    assert base64.b64decode(read.sidecar) == (dirs.base / "released.parquet.comity").read_bytes()
    assert get_materialization_metadata(result)["pooled"]["comity/inputs"] == [
        {"asset": "clinic-north.example/released", "partition": "", "actuation": "0" * 64}
    ]
    assert len(seen) == 1
    assert [request.step for request in node.steps] == ["released", "pooled"]


def test_tampered_partner_input_is_refused_and_never_parsed(
    node: FakeNode, dirs: StorageDirs, monkeypatch: pytest.MonkeyPatch
) -> None:
    resources = dirs.resources(publish=["released"])
    assert materialize(node, build_released_asset(), resources=resources).success
    shared = dirs.exchange / "clinic-north.example" / "released.parquet"
    # One value is changed, and the file stays a readable table.
    table = pq.read_table(shared).to_pandas()
    table.loc[0, "time"] = 1
    pq.write_table(pa.Table.from_pandas(table, preserve_index=False), shared)
    assert pq.read_table(shared).num_rows == 6
    partner = dg.AssetSpec(
        ["clinic-north.example", "released"], metadata={"comity/asset": "clinic-north.example/released"}
    )
    seen: list[object] = []
    parsed: list[bytes] = []
    monkeypatch.setattr("comity.steps.tables.arrow.parse_table", lambda data, *_, **__: parsed.append(data))
    result = materialize(node, partner, build_pooled_asset(partner, seen), resources=resources)
    text, metadata = get_step_failure(result, "pooled")
    assert re.search(r"clinic-north\.example/released \(.+\) was rejected: the bytes are not those", text)
    assert metadata["comity/outcome"] == "refuse"
    assert metadata["comity/causes"][0]["code"] == "digest_differs"
    assert metadata["comity/input"] == "clinic-north.example/released"
    assert (seen, parsed) == ([], [])


def test_hashed_bytes_are_parsed_even_if_file_is_replaced_during_read(
    node: FakeNode, dirs: StorageDirs
) -> None:
    asset = build_released_asset()
    seen = list[pd.DataFrame]()
    file = dirs.base / "released.parquet"

    def swap_file(request: ReadRequest) -> None:
        pq.write_table(pa.table({"time": [0]}), file)

    node.on_read = swap_file
    assert materialize(node, asset, build_pooled_asset(asset, seen), resources=dirs.resources()).success
    assert pq.read_table(file).num_rows == 1
    assert len(seen[0]) == 6


@pytest.mark.quick
def test_concurrent_commit_does_not_publish_mismatched_sidecar(
    node: FakeNode, dirs: StorageDirs, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One that is promoted while the one before is read."""
    monkeypatch.setenv("COMITY_HOME", str(node.home))
    node.set_governed_patterns("*")
    asset = build_released_asset()
    resources = dirs.resources(publish=["released"])
    assert materialize(node, asset, resources=resources).success
    shared = dirs.exchange / "clinic-north.example" / "released.parquet.comity"
    before = shared.read_bytes()

    def promote(request: ReadRequest) -> None:
        (dirs.base / "released.parquet.comity").write_text("the next")

    node.on_read = promote
    assert materialize(
        node, asset, build_pooled_asset(asset, []), select=["pooled"], resources=resources
    ).success
    assert shared.read_bytes() == before


def test_partner_file_without_sidecar_is_refused(node: FakeNode, dirs: StorageDirs) -> None:
    resources = dirs.resources(publish=["released"])
    assert materialize(node, build_released_asset(), resources=resources).success
    (dirs.exchange / "clinic-north.example" / "released.parquet.comity").unlink()
    result = read_as_partner(node, [], resources)
    assert get_first_cause(result, "pooled") == "lineage_missing"


def test_partner_asset_is_verified_in_ungoverned_step(node: FakeNode, dirs: StorageDirs) -> None:
    resources = dirs.resources(publish=["released"])
    assert materialize(node, build_released_asset(), resources=resources).success
    node.default_decision = decide_ungoverned
    seen: list[object] = []
    assert read_as_partner(node, seen, resources).success
    assert node.reads[-1].intent == ""
    with (dirs.exchange / "clinic-north.example" / "released.parquet").open("ab") as file:
        file.write(b"x")
    assert not read_as_partner(node, seen, resources).success
    assert len(seen) == 1


def test_only_inputs_that_node_reports_as_governed_are_verified(node: FakeNode, dirs: StorageDirs) -> None:
    def with_inputs(*governed: str) -> Any:
        def decide(request: StepRequest) -> StepResponse:
            response = decide_execute(request)
            return StepResponse(
                response.intent,
                response.outcome,
                response.outputs,
                response.permit,
                governed_inputs=list(governed),
            )

        return decide

    asset = build_released_asset()
    node.decisions = {"released": decide_ungoverned, "pooled": with_inputs()}
    assert materialize(node, asset, build_pooled_asset(asset, []), resources=dirs.resources()).success
    assert node.reads == []
    asset = build_released_asset()
    node.decisions["pooled"] = with_inputs("clinic-north.example/released")
    result = materialize(node, asset, build_pooled_asset(asset, []), resources=dirs.resources())
    assert get_first_cause(result, "pooled") == "lineage_missing"


def test_refused_step_does_not_read_inputs(node: FakeNode, dirs: StorageDirs) -> None:
    asset = build_released_asset()
    seen = list[object]()
    node.decisions = {"released": decide_execute, "pooled": decide_refuse}
    result = materialize(node, asset, build_pooled_asset(asset, seen), resources=dirs.resources())
    assert get_step_failure(result, "pooled")[1]["comity/outcome"] == "refuse"
    assert (node.reads, seen) == ([], [])


def test_each_partition_is_stored_in_separate_file(node: FakeNode, dirs: StorageDirs) -> None:
    sites = dg.StaticPartitionsDefinition(["north/1", "..", "a b"])

    @dg.asset(partitions_def=sites)
    def visits(context: dg.AssetExecutionContext) -> pd.DataFrame:
        return pd.DataFrame({"site": [context.partition_key]})

    @dg.asset
    def total(visits: dict[str, pd.DataFrame]) -> pd.DataFrame:
        return pd.concat(visits.values())

    with dg.DagsterInstance.ephemeral() as instance:
        options = {"resources": dirs.resources(), "instance": instance}
        for key in sites.get_partition_keys():
            assert materialize(node, visits, partition=key, **options).success
        assert materialize(node, visits, total, select=["total"], **options).success
    names = sorted(path.name for path in (dirs.base / "visits").glob("*.parquet"))
    assert names == ["partition=...parquet", "partition=a%20b.parquet", "partition=north%2F1.parquet"]
    assert pq.read_table(dirs.base / "total.parquet").column("site").to_pylist() == ["north/1", "..", "a b"]
    assert [(request.asset, request.partition) for request in node.reads] == [
        ("visits", key) for key in ("north/1", "..", "a b")
    ]


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
def test_partition_range_is_written_from_mapping(node: FakeNode, dirs: StorageDirs) -> None:
    def build_visits_asset(value: Any) -> dg.AssetsDefinition:
        @dg.asset(
            partitions_def=dg.StaticPartitionsDefinition(["a", "b"]),
            backfill_policy=dg.BackfillPolicy.single_run(),
        )
        def visits() -> Any:
            return value

        return visits

    tags = {"dagster/asset_partition_range_start": "a", "dagster/asset_partition_range_end": "b"}
    frames = {key: pd.DataFrame({"site": [key]}) for key in ("a", "b")}
    result = materialize(node, build_visits_asset(frames), tags=tags, resources=dirs.resources())
    # In the event of each partition: with those of all in each, a run of many days would write more for each day.
    for number, key in enumerate(frames):
        assert get_materialization_metadata(result)[f"visits[{key}]"]["comity/record"] == {
            key: f"{number:064x}"
        }
    for invalid_value in (frames["a"], {"a": frames["a"], "c": frames["b"]}, {}):
        result = materialize(node, build_visits_asset(invalid_value), tags=tags, resources=dirs.resources())
        assert get_first_cause(result, "visits") == "partitions_not_mapped"


def test_graph_asset_passes_intermediate_values_and_hashes_output(node: FakeNode, dirs: StorageDirs) -> None:
    @dg.op
    def count(north: pd.DataFrame) -> int:
        return len(north)

    @dg.op
    def report(rows: int) -> pd.DataFrame:
        return pd.DataFrame({"rows": [rows]})

    def graph(north: pd.DataFrame) -> pd.DataFrame:
        return report(count(north))

    asset = build_released_asset()
    counted = dg.graph_asset(name="counted", ins={"north": dg.AssetIn(key="released")})(graph)
    result = materialize(node, asset, counted, resources=dirs.resources())
    assert result.success
    assert pq.read_table(dirs.base / "counted.parquet").to_pydict() == {"rows": [6]}
    assert get_materialization_metadata(result)["counted"]["comity/content"] == "bound"


def test_csv_files_are_written_and_read(node: FakeNode, dirs: StorageDirs) -> None:
    asset = build_released_asset()
    seen = list[pd.DataFrame]()
    node.default_decision = make_restrict_decider(["time", "sex"])
    resources = dirs.resources(format="csv")
    assert materialize(node, asset, build_pooled_asset(asset, seen), resources=resources).success
    assert (dirs.base / "released.csv").read_text().splitlines()[:2] == ["time,sex", "5,1"]
    assert node.materializations[0].media_type == "text/csv"
    assert seen[0]["time"].tolist() == [5, 6, 7, 8, 9, 10]


def test_modified_file_is_refused_despite_valid_sidecar(node: FakeNode, dirs: StorageDirs) -> None:
    asset = build_released_asset()
    assert materialize(node, asset, resources=dirs.resources()).success
    sidecar = dirs.base / "released.parquet.comity"
    assert json.loads(sidecar.read_bytes())["actuation"] == "0" * 64
    file = dirs.base / "released.parquet"
    file.write_bytes(file.read_bytes() + b" ")
    result = materialize(
        node, asset, build_pooled_asset(asset, []), select=["pooled"], resources=dirs.resources()
    )
    assert get_first_cause(result, "pooled") == "digest_differs"


def test_tampered_file_is_refused_outside_run(
    node: FakeNode, dirs: StorageDirs, monkeypatch: pytest.MonkeyPatch
) -> None:
    asset = build_released_asset()
    resources = dirs.resources(home=str(node.home))
    assert materialize(node, asset, resources=resources).success
    defs = dg.Definitions(assets=[asset], resources=resources)
    assert len(defs.load_asset_value("released")) == 6
    assert (node.reads[-1].intent, node.reads[-1].asset) == ("", "released")
    node.set_governed_patterns("elsewhere.example/**")
    before = len(node.reads)
    assert len(defs.load_asset_value("released")) == 6
    assert len(node.reads) == before
    node.set_governed_patterns("*/released")
    file = dirs.base / "released.parquet"
    file.write_bytes(file.read_bytes() + b" ")
    with pytest.raises(ReadRefused, match="not those that were made"):
        defs.load_asset_value("released")


def test_definitions_without_govern_can_write_only_uncovered_assets(
    node: FakeNode, dirs: StorageDirs
) -> None:
    node.default_decision = decide_ungoverned
    resources = dirs.resources(home=str(node.home))
    result = dg.materialize([build_released_asset()], resources=resources, raise_on_error=False)
    assert "were not passed to govern(defs)" in get_step_failure(result, "released")[0]
    node.set_governed_patterns("*/patients")
    assert dg.materialize([build_released_asset()], resources=resources).success
    node.set_governed_patterns("*/released")
    assert not dg.materialize([build_released_asset()], resources=resources, raise_on_error=False).success


def test_symlink_fifo_or_directory_in_exchange_is_rejected(node: FakeNode, dirs: StorageDirs) -> None:
    shared = dirs.exchange / "clinic-north.example" / "released.parquet"
    shared.parent.mkdir(parents=True)
    secret = dirs.exchange / "secret"
    secret.write_bytes(b"own")
    tamper_actions: list[Callable[[], None]] = [
        lambda: shared.symlink_to(secret),
        lambda: os.mkfifo(shared),
        shared.mkdir,
    ]
    for tamper in tamper_actions:
        tamper()
        result = read_as_partner(node, [], dirs.resources())
        assert get_first_cause(result, "pooled") == "file_unusable"
        shared.rmdir() if shared.is_dir() else shared.unlink()
    assert node.reads == []


def test_read_fails_if_exchange_has_two_files_for_one_asset(node: FakeNode, dirs: StorageDirs) -> None:
    assert materialize(node, build_released_asset(), resources=dirs.resources(publish=["released"])).success
    folder = dirs.exchange / "clinic-north.example"
    (folder / "released.csv").write_text("time\n1\n")
    result = read_as_partner(node, [], dirs.resources())
    assert "one file for clinic-north.example/released, but found 2" in get_step_failure(result, "pooled")[0]


def test_asset_key_with_path_traversal_is_rejected(node: FakeNode, dirs: StorageDirs) -> None:
    @dg.asset(key=dg.AssetKey(["..", "up"]))
    def made() -> pd.DataFrame:
        return build_patients_table()

    node.default_decision = decide_ungoverned
    result = materialize(node, made, resources=dirs.resources())
    assert "cannot be used as a file name" in next(
        get_step_failure(result, event.step_key or "")[0]
        for event in result.all_events
        if event.is_step_failure
    )
    assert not dirs.base.exists()


def test_own_files_are_private_and_exchange_files_are_world_readable(
    node: FakeNode, dirs: StorageDirs
) -> None:
    before = os.umask(0o022)
    try:
        assert materialize(
            node, build_released_asset(), resources=dirs.resources(publish=["released"])
        ).success
    finally:
        os.umask(before)
    stored_file = dirs.base / "released.parquet"
    shared = dirs.exchange / "clinic-north.example/released.parquet"
    assert [oct(path.stat().st_mode & 0o777) for path in (dirs.base, stored_file)] == ["0o700", "0o600"]
    assert [oct(path.stat().st_mode & 0o777) for path in (shared.parent, shared)] == ["0o755", "0o644"]
    assert [path.name for path in dirs.base.iterdir() if path.name.endswith(".partial")] == []


def test_every_table_yielded_by_multi_asset_is_restricted(node: FakeNode, dirs: StorageDirs) -> None:
    @dg.multi_asset(outs={"left": dg.AssetOut(), "right": dg.AssetOut()})
    def pair() -> Iterator[dg.Output[pd.DataFrame]]:
        yield dg.Output(build_patients_table(), output_name="left")
        yield dg.Output(build_patients_table(), output_name="right")

    node.default_decision = make_restrict_decider(COLUMNS)
    result = materialize(node, pair, resources=dirs.resources())
    assert {
        name: metadata["comity/columns_withheld"]
        for name, metadata in get_materialization_metadata(result).items()
    } == {
        "left": ["inst"],
        "right": ["inst"],
    }


def test_asset_loaded_with_load_asset_value_is_verified(node: FakeNode, dirs: StorageDirs) -> None:
    asset = build_released_asset()
    seen: list[object] = []

    @dg.asset(deps=[asset])
    def pooled(context: dg.AssetExecutionContext) -> pd.DataFrame:
        seen.append(context.load_asset_value(dg.AssetKey("released")))
        return build_patients_table()

    resources = dirs.resources()
    defs = govern(
        dg.Definitions(assets=[asset, pooled], resources=resources), home=node.home, unbound_reads="allow"
    )
    job = defs.resolve_implicit_global_asset_job_def()
    assert job.execute_in_process(raise_on_error=False).success
    assert [(request.asset, bool(request.intent)) for request in node.reads] == [("released", True)]

"""Tests the bucket example in `docs/sharing-reference.md`, with two members' nodes and a local S3 server."""

from __future__ import annotations

import re
from base64 import b64decode
from pathlib import Path
from typing import Any

import dagster as dg
import pandas as pd
import pytest
import trio

from api_calls import materialize_released_asset, publish_automation_credential
from comity.dagster_bridge import govern, partner_sensor
from comity.node.node_dir.wildcard_copies import WildcardCopy
from comity.protocol.bodies.execution import MaterializationRecord
from comity.protocol.exchange.sidecar import decode_sidecar
from comity.protocol.serialization.body_decoding import decode_body
from comity.protocol.serialization.envelope import decode_record
from dagster_runs import get_materialization_metadata, materialize_in_thread
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import COLUMNS, INSTITUTE, NORTH
from s3_server import SECRET, create_bucket, run_s3_server

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[3] / "docs" / "sharing-reference.md"
ENDPOINT = "https://s3.clinic.example"


def read_page_code(endpoint: str) -> str:
    """The code for a bucket. Nothing runs unless its endpoint is replaced by one on the loopback."""
    (code,) = [
        block
        for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
        if ENDPOINT in block
    ]
    assert endpoint.startswith("http://127.0.0.1:")
    assert code.count("://") == 1 + code.count('"s3://')
    # The policy of these houses covers other names than that of the example project.
    return str(code.replace(ENDPOINT, endpoint).replace("partner_export", "plain/released"))


@pytest.mark.filterwarnings("ignore::dagster.BetaWarning")
async def test_documented_bucket_exchange_example_runs(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH, INSTITUTE))
    monkeypatch.setenv("STUDY_KEY", "nobody")
    monkeypatch.setenv("STUDY_SECRET", SECRET)

    @dg.asset(key=["plain", "released"])
    def made() -> pd.DataFrame:
        return pd.DataFrame({name: [1] * 5 for name in COLUMNS})

    with run_s3_server() as options:
        create_bucket(options, "study")
        code = read_page_code(options["endpoint_url"])
        async with run_connected_nodes(node_dirs) as nodes:
            results: list[Any] = []

            async def run(member: str, *assets: Any) -> dict[str, Any]:
                """Run the page's code at a member, and assets with its IO manager."""
                monkeypatch.setenv("COMITY_HOME", str(node_dirs[member].path))
                monkeypatch.chdir(temp_dir / member)
                names: dict[str, Any] = {}
                await trio.to_thread.run_sync(exec, code, names)
                govern(
                    dg.Definitions(assets=assets),
                    home=node_dirs[member].path,
                    purpose="care",
                    wait_max_s=20.0,
                )
                resources = {"io_manager": names["io_manager"]}
                results.append(
                    await materialize_in_thread([*assets, *names["partners"]], resources=resources)
                )
                assert results[-1].success
                return names

            for member in (NORTH, INSTITUTE):
                await publish_automation_credential(nodes[member])
                (temp_dir / member).mkdir(exist_ok=True)
            await run(NORTH, made)
            names = await run(INSTITUTE)
            (spec,) = names["partners"]
            assert spec.metadata["comity/asset"] == f"{NORTH}/plain/released"

            @dg.asset(key=["plain", "pooled"], ins={"north": dg.AssetIn(spec.key)})
            def pooled(north: pd.DataFrame) -> pd.DataFrame:
                return north

            await run(INSTITUTE, pooled)
            (metadata,) = get_materialization_metadata(results[-1]).values()
            assert f"{NORTH}/plain/released" in str(metadata["comity/inputs"])
            assert SECRET not in f"{metadata}{names['io_manager']!r}"
            where = {"exchange": "s3://study/exchange", "exchange_options": names["store"]}
            sensor = partner_sensor("pooling", watch=[f"{NORTH}/plain/released"], target=[pooled], **where)
            with dg.DagsterInstance.ephemeral() as instance, dg.build_sensor_context(instance) as context:
                evaluate_tick = sensor.evaluate_tick
                assert len((await trio.to_thread.run_sync(evaluate_tick, context)).run_requests) == 1


async def test_sidecar_of_copy_reveals_no_details_of_inputs(temp_dir: Path) -> None:
    """The sidecar has the ids of the inputs' records, and neither their names, rows nor size."""
    node_dirs = create_coalition(temp_dir, (NORTH,))
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        sidecar = b64decode(await materialize_released_asset(nodes[NORTH]))
    records = [decode_record(encoded_record) for encoded_record in decode_sidecar(sidecar).records]
    actuations = [
        body for record in records if isinstance(body := decode_body(record), MaterializationRecord)
    ]
    assert [record.asset for record in actuations] == [f"{NORTH}/released"]
    assert len(actuations[0].inputs) == 1
    assert b"patients" not in sidecar


def test_bucket_url_is_not_mistaken_for_removed_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("s3:/study").mkdir(parents=True)
    wildcard_copy = WildcardCopy("a", "*", "s3://study/a", "s3://study", ())
    assert not wildcard_copy.is_removed

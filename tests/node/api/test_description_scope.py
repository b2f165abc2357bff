"""Tests that a worker can save descriptions only for its own assets, and only in the default environment."""

import msgspec
import pytest
import trio

from comity.node.client import NodeClient
from comity.node.client.descriptions import AssetDescription
from comity.node.client.model_lineage import ModelLineageClient
from older_stores import execute_sql
from worker_host import run_worker_host

pytestmark = pytest.mark.slow


async def test_worker_saves_only_descriptions_in_its_scope(temp_dir):
    async with run_worker_host(temp_dir) as served:
        workers = {
            "own": await served.issue("etl", "plain/a"),
            "preview": await served.issue("trial", "**", environment="preview/trial"),
        }
        for text, access in workers.items():
            client = ModelLineageClient(NodeClient.from_worker_access(access))
            descriptions = [AssetDescription(name, text) for name in ("plain/a", "plain/b")]
            await trio.to_thread.run_sync(client.save_descriptions, descriptions, "")
    (store,) = temp_dir.rglob("store-node.sqlite3")
    ((saved,),) = execute_sql(store, "SELECT description FROM descriptions")
    assert msgspec.json.decode(saved, type=AssetDescription) == AssetDescription("plain/a", "own")

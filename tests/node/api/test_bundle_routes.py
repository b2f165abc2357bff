"""Tests the route from which a job gets the bundle for a version."""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from api_calls import build_step_request, materialize_output, submit_step
from comity.node.client import NodeClient, NodeError
from command_line import run_comity
from worker_host import run_worker_host


@pytest.mark.slow
async def test_worker_gets_bundle_only_for_version_in_its_scope(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as served:
        versions: list[str] = []
        for run in ("run-1", "run-2"):
            step = await submit_step(served.node, build_step_request("plain/b", run=run))
            await materialize_output(served.node, step, run.encode())
            lineage = await served.node.call_api(lambda client: client.get_lineage("plain/b"), "reader")
            versions.append(lineage["target"])
        inside = NodeClient.from_worker_access(await served.issue("inside", "plain/b"))
        outside = NodeClient.from_worker_access(await served.issue("outside", "plain/a"))

        fetched = await trio.to_thread.run_sync(inside.fetch_version_bundle, versions[0])
        assert fetched == await served.node.call_api(lambda client: client.fetch_version_bundle(versions[0]))
        for client, record, code in (
            (outside, versions[0], "outside_of_token"),
            (inside, step.intent, "not_found"),
            (inside, "0" * 64, "not_found"),
            (inside, versions[0][:16], "form_invalid"),
        ):
            with pytest.raises(NodeError) as raised:
                await trio.to_thread.run_sync(client.fetch_version_bundle, record)
            assert raised.value.code == code

    (temp_dir / "b.bundle").write_bytes(fetched.bundle)
    result = run_comity("verify", temp_dir / "b.bundle", "--fingerprint", fetched.fingerprint, "--json").json
    assert [target["id"] for target in result["targets"]] == versions[:1]
    assert result["coalition_name"] == fetched.coalition_name

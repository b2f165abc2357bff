"""Tests the events that a running node sends to an OpenLineage endpoint, including one that is down or rejects them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio

from api_calls import (
    CODE_DIGEST,
    build_step_request,
    materialize_output,
    materialize_released_asset,
    publish_automation_credential,
    submit_step,
)
from comity.node.client import CodedReason, DiscardRequest, MaterializationRequest, OutputSpec, StartRequest
from comity.node.client.step_schemas import DatasetLocation, FailureRequest
from comity.node.maintenance.backup import unpack_backup, write_backup
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import read_node_directory
from comity.protocol.bodies.engine_media_types import build_engine_media_type
from comity.protocol.errors import ConfigError
from http_receiver import run_receiver
from in_process_nodes import InProcessNode, create_coalition, run_connected_nodes
from lineage_events import (
    configure_openlineage,
    get_governance_facet,
    list_dataset_names,
    receive_events,
    summarize_events,
    validate_event,
)
from memory_coalition import NORTH, SOUTH, build_policy_body
from study_coalitions import create_clinic_and_institute, run_study_harness

pytestmark = pytest.mark.slow_file

SENDER = "comity.node.notify.lineage_sender"


@pytest.fixture(autouse=True)
def fast_polling(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_INTERVAL_S", "PAUSE_S_MIN", "PAUSE_S_MAX"):
        monkeypatch.setattr(f"{SENDER}.{name}", 0.01)


def create_solo_coalition(directory: Path, url: str, token: str = "") -> dict[str, NodeDirectory]:
    node_dirs = create_coalition(directory, (NORTH,))
    configure_openlineage(node_dirs[NORTH], url, token)
    return node_dirs


async def materialize_plain_assets(node: InProcessNode, *assets: str) -> None:
    for asset in assets:
        await materialize_output(node, await submit_step(node, build_step_request(f"plain/{asset}")), b"x")


def build_expected_events(*assets: str) -> list[str]:
    return [f"{kind} plain/{asset}" for asset in assets for kind in ("START", "COMPLETE")]


async def test_own_steps_are_sent_with_decision_details(temp_dir: Path) -> None:
    node_dirs = create_coalition(
        temp_dir, (NORTH, SOUTH), policy=build_policy_body(sentences={"never": "Nobody makes lists."})
    )
    with run_receiver() as endpoint:
        configure_openlineage(node_dirs[NORTH], f"{endpoint.url}/api/v1/lineage", "short")
        async with run_connected_nodes(node_dirs) as nodes:
            north = nodes[NORTH]
            await publish_automation_credential(north)
            await publish_automation_credential(nodes[SOUTH])
            await materialize_plain_assets(nodes[SOUTH], "theirs")
            await materialize_released_asset(north)
            refused = await submit_step(north, build_step_request("forbidden/a"))
            headers, _ = await endpoint.receive_with_headers()
            assert headers["Authorization"] == "Bearer short"
            _, start_event, complete_event, *other_events = await receive_events(endpoint, 5)
            lineage: Any = await north.call_api(lambda client: client.get_lineage("released"), "reader")
    assert summarize_events([start_event, complete_event, *other_events]) == [
        *("START released", "COMPLETE released", "START forbidden/a", "ABORT forbidden/a")
    ]
    assert (
        start_event["run"]["runId"]
        == complete_event["run"]["runId"]
        != other_events[0]["run"]["runId"]
        == other_events[1]["run"]["runId"]
    )
    assert (
        list_dataset_names(start_event["inputs"])
        == list_dataset_names(complete_event["inputs"])
        == [(f"comity://{NORTH}", "patients")]
    )
    assert list_dataset_names(complete_event["outputs"]) == [(f"comity://{NORTH}", "released")]
    assert complete_event["outputs"][0]["facets"]["version"]["datasetVersion"] == lineage["target"]
    facet = get_governance_facet(complete_event)
    version = lineage["actuations"][0]
    assert (facet["outcome"], facet["purpose"], facet["epoch"]) == ("restrict", "survival_study", 0)
    assert (facet["permit"], facet["requester"]) == (version["permit"], f"spiffe://{NORTH}/node/n1")
    assert facet["votes"] == {NORTH: "restrict", SOUTH: "restrict"}
    assert facet["columnsWithheld"] == version["columns_withheld"] != []
    facet = get_governance_facet(other_events[1])
    assert (facet["outcome"], facet["intent"]) == ("refuse", refused.intent)
    assert "Nobody makes lists." in [cause["message"] for cause in facet["causes"]]


@pytest.mark.quick
async def test_check_only_enforcement_reports_no_withheld_columns(temp_dir: Path) -> None:
    with run_receiver() as endpoint:
        async with run_connected_nodes(create_solo_coalition(temp_dir, endpoint.url)) as nodes:
            node = nodes[NORTH]
            await publish_automation_credential(node)
            await materialize_output(
                node,
                await submit_step(node, build_step_request("patients", purpose="survival_study")),
                b"patients",
            )
            response = await submit_step(
                node, build_step_request("released", "patients", purpose="survival_study")
            )
            await materialize_output(
                node, response, b"released", build_engine_media_type("duckdb", is_applied=False)
            )
            *_, start_event, complete_event = await receive_events(endpoint, 4)
    facet = get_governance_facet(complete_event)
    assert (facet["enforcement"], facet["columnsWithheld"]) == ("checked", [])
    assert facet["columnsNotAllowed"] == get_governance_facet(start_event)["columnsWithheld"] != []


async def test_each_output_gets_exactly_one_terminal_event(temp_dir: Path) -> None:
    outputs = [*(OutputSpec("plain/a", key) for key in "wxyz"), OutputSpec("forbidden/a")]
    with run_receiver() as endpoint:
        async with run_connected_nodes(create_solo_coalition(temp_dir, endpoint.url)) as nodes:
            node = nodes[NORTH]
            await publish_automation_credential(node)
            intent = (await submit_step(node, build_step_request("plain/a", outputs=outputs))).intent
            start_response = await node.call_api(
                lambda client: client.start_output(StartRequest(intent, "plain/a", "w", also=[*"xyz"]))
            )
            w, x, y = (start.start for start in (start_response, *start_response.also[:2]))
            result = (CODE_DIGEST, 1, "text/csv")
            failed_checks = [CodedReason("row_count_wrong")]
            await node.call_api(
                lambda client: client.record_materialization(
                    MaterializationRequest(intent, w, "plain/a", *result, "w")
                )
            )
            await node.call_api(
                lambda client: client.record_discard(
                    DiscardRequest(intent, x, "plain/a", *result, failed_checks, "x")
                )
            )
            await node.call_api(
                lambda client: client.record_discard(
                    DiscardRequest(intent, y, "plain/a", *result, [], "y", passed=True)
                )
            )
            await node.call_api(lambda client: client.report_failure(FailureRequest(intent, "another run")))
            await node.call_api(
                lambda client: client.report_failure(FailureRequest(intent, "run-1", ["context_drifted"]))
            )
            await materialize_plain_assets(node, "b")
            events = await receive_events(endpoint, 12)
    assert summarize_events(events[:2] + events[10:]) == [
        "START forbidden/a",
        "ABORT forbidden/a",
        *build_expected_events("b"),
    ]
    starts = events[2:6]
    ends = events[6:10]
    assert [event["eventType"] for event in ends] == ["COMPLETE", "FAIL", "COMPLETE", "FAIL"]
    assert [len(event["outputs"]) for event in ends] == [1, 0, 0, 0]
    runs = [event["run"]["runId"] for event in starts]
    assert [event["run"]["runId"] for event in ends] == runs == list(dict.fromkeys(runs))
    assert ends[3]["run"]["facets"]["errorMessage"]["message"] == "context_drifted"


async def test_skipped_model_is_reported_as_aborted(temp_dir: Path) -> None:
    with run_receiver() as endpoint:
        async with run_connected_nodes(create_solo_coalition(temp_dir, endpoint.url)) as nodes:
            node = nodes[NORTH]
            await publish_automation_credential(node)
            intent = (await submit_step(node, build_step_request("plain/a"))).intent
            await node.call_api(lambda client: client.start_output(StartRequest(intent, "plain/a")))
            failure = FailureRequest(intent, "run-1", codes_by_asset={"plain/a": ["model_skipped"]})
            await node.call_api(lambda client: client.report_failure(failure))
            assert summarize_events(await receive_events(endpoint, 2)) == ["START plain/a", "ABORT plain/a"]


async def test_location_names_dataset_but_is_not_stored_in_records(temp_dir: Path) -> None:
    table = ("postgres://warehouse:5432", "shop.public.orders")
    with run_receiver() as endpoint:
        async with run_connected_nodes(create_solo_coalition(temp_dir, endpoint.url)) as nodes:
            node = nodes[NORTH]
            await publish_automation_credential(node)
            intent = (await submit_step(node, build_step_request("plain/a"))).intent
            start = (
                await node.call_api(lambda client: client.start_output(StartRequest(intent, "plain/a")))
            ).start
            request = MaterializationRequest(intent, start, "plain/a", CODE_DIGEST, 1, "text/csv")
            await node.call_api(
                lambda client: client.record_materialization(
                    replace(request, dataset=DatasetLocation(*table))
                )
            )
            await materialize_output(
                node, await submit_step(node, build_step_request("plain/b", "plain/a")), b"b"
            )
            _, complete_event, read, _ = await receive_events(endpoint, 4)
            assert b"warehouse" not in await node.call_api(
                lambda client: client.export_bundle("plain/b"), "reader"
            )
    assert list_dataset_names(complete_event["outputs"]) == list_dataset_names(read["inputs"]) == [table]
    assert list_dataset_names(complete_event["outputs"][0]["facets"]["symlinks"]["identifiers"]) == [
        (f"comity://{NORTH}", "plain/a")
    ]


def test_location_saved_before_endpoint_setup_is_used_in_later_events() -> None:
    """With the first version's place, the edge to the output stays while the next run works and when it fails."""
    table = DatasetLocation("duckdb:///daten/Süd 2.duckdb", "a.b")
    with run_receiver() as endpoint, run_study_harness() as harness:
        north, _ = create_clinic_and_institute(harness)
        intent = north.step("patients").intent
        start = north.bridge.start_output(StartRequest(intent, "patients")).start
        north.bridge.record_materialization(
            MaterializationRequest(intent, start, "patients", CODE_DIGEST, 1, "text/csv", dataset=table)
        )
        north.stop()
        configure_openlineage(NodeDirectory(north.home), endpoint.url)
        harness.start(north)
        request = north.build_step_request("patients")
        intent = north.bridge.submit_step(request).intent
        north.bridge.start_output(StartRequest(intent, "patients"))
        north.bridge.report_failure(FailureRequest(intent, request.run))
        events = [validate_event(trio.run(endpoint.receive_json)) for _ in range(2)]
    assert summarize_events(events) == ["START patients", "FAIL patients"]
    assert [list_dataset_names(event["outputs"]) for event in events] == [
        [("duckdb:///daten/S=C3=BCd=202.duckdb", "a.b")]
    ] * 2


def test_cross_coalition_input_in_preview_uses_preview_dataset_name() -> None:
    with run_receiver() as endpoint, run_study_harness() as harness:
        north, _ = create_clinic_and_institute(harness)
        north.stop()
        configure_openlineage(NodeDirectory(north.home), endpoint.url)
        harness.start(north)
        north.comity("preview", "start", "pr-1", "--class", "data-steward")
        north.materialize("patients", credential="preview/pr-1")
        north.materialize("released", "patients", credential="preview/pr-1")
        events = [validate_event(trio.run(endpoint.receive_json)) for _ in range(6)]
    assert {dataset["name"] for event in events for dataset in event["inputs"]} == {"preview/pr-1:patients"}


async def test_preview_dataset_and_job_names_have_preview_prefix(temp_dir: Path) -> None:
    with run_receiver() as endpoint:
        async with run_connected_nodes(create_solo_coalition(temp_dir, endpoint.url)) as nodes:
            node = nodes[NORTH]
            credential = await publish_automation_credential(node, realms=("preview/pr-1",))
            await materialize_output(
                node,
                await submit_step(node, build_step_request("plain/a", credential=credential.id.hex())),
                b"a",
            )
            _, complete_event = await receive_events(endpoint, 2)
    assert list_dataset_names(complete_event["outputs"]) == [(f"comity://{NORTH}", "preview/pr-1:plain/a")]
    assert complete_event["job"]["name"] == "preview/pr-1:plain/a"


async def test_events_are_queued_in_store_while_endpoint_is_down(temp_dir: Path) -> None:
    node_dirs = create_coalition(temp_dir, (NORTH,))
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        await materialize_plain_assets(nodes[NORTH], "old")
    with run_receiver() as stopped_receiver:
        configure_openlineage(node_dirs[NORTH], stopped_receiver.url)
    async with run_connected_nodes(node_dirs) as nodes:
        node = nodes[NORTH]
        await materialize_plain_assets(node, "a")
        intent = (await submit_step(node, build_step_request("plain/fails"))).intent
        await node.call_api(lambda client: client.start_output(StartRequest(intent, "plain/fails")))
        await node.call_api(lambda client: client.report_failure(FailureRequest(intent, "run-1")))
        await materialize_plain_assets(node, *"bcdefgh")
    with run_receiver(503, 429, 401, 404, 500) as endpoint:
        configure_openlineage(node_dirs[NORTH], endpoint.url)
        async with run_connected_nodes(node_dirs) as nodes:
            expected = [
                *build_expected_events("a"),
                "START plain/fails",
                "FAIL plain/fails",
                *build_expected_events(*"bcdefgh"),
            ]
            assert summarize_events(await receive_events(endpoint, len(expected))) == expected
            # Once a later event has arrived, the position after the earlier events is stored.
            await submit_step(nodes[NORTH], build_step_request("forbidden/a"))
            await receive_events(endpoint, 2)
        async with run_connected_nodes(node_dirs) as nodes:
            await materialize_plain_assets(nodes[NORTH], "i")
            while (kind := summarize_events(await receive_events(endpoint, 1))[0]) != "START plain/i":
                assert "forbidden" in kind


@pytest.mark.parametrize("statuses", [(400,), (403, 403, 403)])
async def test_rejected_event_does_not_block_later_events(
    temp_dir: Path, statuses: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{SENDER}.REJECTIONS_MAX", 3)
    with run_receiver(503, 503, 503, *statuses) as endpoint:
        async with run_connected_nodes(create_solo_coalition(temp_dir, endpoint.url)) as nodes:
            await publish_automation_credential(nodes[NORTH])
            await materialize_plain_assets(nodes[NORTH], "a", "b")
            assert summarize_events(await receive_events(endpoint, 3)) == build_expected_events("a", "b")[1:]
        assert endpoint.request_count == 6 + len(statuses)


async def test_pruned_records_are_skipped(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.notify.lineage_outbox.RECORD_BATCH_SIZE", 8)
    with run_receiver() as stopped_receiver:
        node_dirs = create_solo_coalition(temp_dir, stopped_receiver.url)
    async with run_connected_nodes(node_dirs) as nodes:
        await publish_automation_credential(nodes[NORTH])
        for name in "abc":
            await submit_step(nodes[NORTH], build_step_request(f"forbidden/{name}"))
        await materialize_plain_assets(nodes[NORTH], "a", "b")
    with closing(sqlite3.connect(node_dirs[NORTH].store)) as store, store:
        # The last refusal stays without its intent.
        store.execute(
            "DELETE FROM records WHERE log = 'execution'"
            " AND row < (SELECT max(row) FROM records WHERE kind = 'refusal')"
        )
    with run_receiver() as endpoint:
        configure_openlineage(node_dirs[NORTH], endpoint.url)
        async with run_connected_nodes(node_dirs) as nodes:
            await materialize_plain_assets(nodes[NORTH], "c")
            assert summarize_events(await receive_events(endpoint, 6)) == build_expected_events(*"abc")


def test_each_coalition_sends_its_own_decision() -> None:
    with run_receiver() as endpoint, run_study_harness() as harness:
        north, _ = create_clinic_and_institute(harness)
        north.stop()
        configure_openlineage(NodeDirectory(north.home), endpoint.url)
        harness.start(north)
        north.materialize("patients")
        north.materialize("released", "patients")
        events = [validate_event(trio.run(endpoint.receive_json)) for _ in range(6)]
    complete_events = {
        event["job"]["namespace"]: event
        for event in events
        if summarize_events([event]) == ["COMPLETE released"]
    }
    assert {name: len(get_governance_facet(event)["votes"]) for name, event in complete_events.items()} == {
        f"{north.name}/home": 1,
        f"{north.name}/study": 2,
    }
    assert {tuple(list_dataset_names(event["inputs"])) for event in complete_events.values()} == {
        ((f"comity://{north.name}", "patients"),)
    }


@pytest.mark.quick
def test_token_file_is_validated_and_restored_from_backup(temp_dir: Path) -> None:
    home = create_solo_coalition(temp_dir, "https://lineage.example/api", "secret-token")[NORTH]
    assert "secret-token" not in repr(read_node_directory(home))
    write_backup(home, temp_dir / "backup")
    new = NodeDirectory(temp_dir / "new")
    new.path.mkdir(0o700)
    unpack_backup(temp_dir / "backup", new)
    assert read_config(new.config).openlineage_token_file == "openlineage-token"
    assert (new.path / "openlineage-token").read_text() == "secret-token\n"
    (home.path / "token").write_text("two\nlines")
    with pytest.raises(ConfigError, match="a single line"):
        read_node_directory(home)
    (home.path / "token").chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_node_directory(home)

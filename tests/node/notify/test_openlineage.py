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
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("POLL_INTERVAL_S", "PAUSE_S_MIN", "PAUSE_S_MAX"):
        monkeypatch.setattr(f"{SENDER}.{name}", 0.01)


def alone(place: Path, url: str, token: str = "") -> dict[str, NodeDirectory]:
    homes = create_coalition(place, (NORTH,))
    configure_openlineage(homes[NORTH], url, token)
    return homes


async def plain(house: InProcessNode, *assets: str) -> None:
    for asset in assets:
        await materialize_output(house, await submit_step(house, build_step_request(f"plain/{asset}")), b"x")


def whole(*assets: str) -> list[str]:
    return [f"{kind} plain/{asset}" for asset in assets for kind in ("START", "COMPLETE")]


async def test_own_steps_are_sent_with_decision_details(place: Path) -> None:
    homes = create_coalition(
        place, (NORTH, SOUTH), policy=build_policy_body(sentences={"never": "Nobody makes lists."})
    )
    with run_receiver() as endpoint:
        configure_openlineage(homes[NORTH], f"{endpoint.url}/api/v1/lineage", "short")
        async with run_connected_nodes(homes) as houses:
            north = houses[NORTH]
            await publish_automation_credential(north)
            await publish_automation_credential(houses[SOUTH])
            await plain(houses[SOUTH], "theirs")
            await materialize_released_asset(north)
            refused = await submit_step(north, build_step_request("forbidden/a"))
            headers, _ = await endpoint.receive_with_headers()
            assert headers["Authorization"] == "Bearer short"
            _, begun, made, *ended = await receive_events(endpoint, 5)
            shown: Any = await north.call_api(lambda client: client.get_lineage("released"), "reader")
    assert summarize_events([begun, made, *ended]) == [
        *("START released", "COMPLETE released", "START forbidden/a", "ABORT forbidden/a")
    ]
    assert (
        begun["run"]["runId"] == made["run"]["runId"] != ended[0]["run"]["runId"] == ended[1]["run"]["runId"]
    )
    assert (
        list_dataset_names(begun["inputs"])
        == list_dataset_names(made["inputs"])
        == [(f"comity://{NORTH}", "patients")]
    )
    assert list_dataset_names(made["outputs"]) == [(f"comity://{NORTH}", "released")]
    assert made["outputs"][0]["facets"]["version"]["datasetVersion"] == shown["target"]
    said = get_governance_facet(made)
    version = shown["actuations"][0]
    assert (said["outcome"], said["purpose"], said["epoch"]) == ("restrict", "survival_study", 0)
    assert (said["permit"], said["requester"]) == (version["permit"], f"spiffe://{NORTH}/node/n1")
    assert said["votes"] == {NORTH: "restrict", SOUTH: "restrict"}
    assert said["columnsWithheld"] == version["columns_withheld"] != []
    said = get_governance_facet(ended[1])
    assert (said["outcome"], said["intent"]) == ("refuse", refused.intent)
    assert "Nobody makes lists." in [cause["message"] for cause in said["causes"]]


@pytest.mark.quick
async def test_check_only_enforcement_reports_no_withheld_columns(place: Path) -> None:
    with run_receiver() as endpoint:
        async with run_connected_nodes(alone(place, endpoint.url)) as houses:
            house = houses[NORTH]
            await publish_automation_credential(house)
            await materialize_output(
                house,
                await submit_step(house, build_step_request("patients", purpose="survival_study")),
                b"patients",
            )
            answer = await submit_step(
                house, build_step_request("released", "patients", purpose="survival_study")
            )
            await materialize_output(
                house, answer, b"released", build_engine_media_type("duckdb", is_applied=False)
            )
            *_, begun, made = await receive_events(endpoint, 4)
    said = get_governance_facet(made)
    assert (said["enforcement"], said["columnsWithheld"]) == ("checked", [])
    assert said["columnsNotAllowed"] == get_governance_facet(begun)["columnsWithheld"] != []


async def test_each_output_gets_exactly_one_terminal_event(place: Path) -> None:
    outputs = [*(OutputSpec("plain/a", key) for key in "wxyz"), OutputSpec("forbidden/a")]
    with run_receiver() as endpoint:
        async with run_connected_nodes(alone(place, endpoint.url)) as houses:
            house = houses[NORTH]
            await publish_automation_credential(house)
            intent = (await submit_step(house, build_step_request("plain/a", outputs=outputs))).intent
            begun = await house.call_api(
                lambda its: its.start_output(StartRequest(intent, "plain/a", "w", also=[*"xyz"]))
            )
            w, x, y = (each.start for each in (begun, *begun.also[:2]))
            result = (CODE_DIGEST, 1, "text/csv")
            wrong = [CodedReason("row_count_wrong")]
            await house.call_api(
                lambda its: its.record_materialization(
                    MaterializationRequest(intent, w, "plain/a", *result, "w")
                )
            )
            await house.call_api(
                lambda its: its.record_discard(DiscardRequest(intent, x, "plain/a", *result, wrong, "x"))
            )
            await house.call_api(
                lambda its: its.record_discard(
                    DiscardRequest(intent, y, "plain/a", *result, [], "y", passed=True)
                )
            )
            await house.call_api(lambda its: its.report_failure(FailureRequest(intent, "another run")))
            await house.call_api(
                lambda its: its.report_failure(FailureRequest(intent, "run-1", ["context_drifted"]))
            )
            await plain(house, "b")
            got = await receive_events(endpoint, 12)
    assert summarize_events(got[:2] + got[10:]) == ["START forbidden/a", "ABORT forbidden/a", *whole("b")]
    starts = got[2:6]
    ends = got[6:10]
    assert [each["eventType"] for each in ends] == ["COMPLETE", "FAIL", "COMPLETE", "FAIL"]
    assert [len(each["outputs"]) for each in ends] == [1, 0, 0, 0]
    runs = [each["run"]["runId"] for each in starts]
    assert [each["run"]["runId"] for each in ends] == runs == list(dict.fromkeys(runs))
    assert ends[3]["run"]["facets"]["errorMessage"]["message"] == "context_drifted"


async def test_skipped_model_is_reported_as_aborted(place: Path) -> None:
    with run_receiver() as endpoint:
        async with run_connected_nodes(alone(place, endpoint.url)) as houses:
            node = houses[NORTH]
            await publish_automation_credential(node)
            intent = (await submit_step(node, build_step_request("plain/a"))).intent
            await node.call_api(lambda client: client.start_output(StartRequest(intent, "plain/a")))
            failure = FailureRequest(intent, "run-1", codes_by_asset={"plain/a": ["model_skipped"]})
            await node.call_api(lambda client: client.report_failure(failure))
            assert summarize_events(await receive_events(endpoint, 2)) == ["START plain/a", "ABORT plain/a"]


async def test_location_names_dataset_but_is_not_stored_in_records(place: Path) -> None:
    table = ("postgres://warehouse:5432", "shop.public.orders")
    with run_receiver() as endpoint:
        async with run_connected_nodes(alone(place, endpoint.url)) as houses:
            house = houses[NORTH]
            await publish_automation_credential(house)
            intent = (await submit_step(house, build_step_request("plain/a"))).intent
            start = (
                await house.call_api(lambda its: its.start_output(StartRequest(intent, "plain/a")))
            ).start
            form = MaterializationRequest(intent, start, "plain/a", CODE_DIGEST, 1, "text/csv")
            await house.call_api(
                lambda its: its.record_materialization(replace(form, dataset=DatasetLocation(*table)))
            )
            await materialize_output(
                house, await submit_step(house, build_step_request("plain/b", "plain/a")), b"b"
            )
            _, made, read, _ = await receive_events(endpoint, 4)
            assert b"warehouse" not in await house.call_api(
                lambda its: its.export_bundle("plain/b"), "reader"
            )
    assert list_dataset_names(made["outputs"]) == list_dataset_names(read["inputs"]) == [table]
    assert list_dataset_names(made["outputs"][0]["facets"]["symlinks"]["identifiers"]) == [
        (f"comity://{NORTH}", "plain/a")
    ]


def test_location_saved_before_endpoint_setup_is_used_in_later_events() -> None:
    """With the first version's place, the edge to the output stays while the next run works and when it fails."""
    table = DatasetLocation("duckdb:///daten/Süd 2.duckdb", "a.b")
    with run_receiver() as endpoint, run_study_harness() as here:
        north, _ = create_clinic_and_institute(here)
        intent = north.step("patients").intent
        start = north.bridge.start_output(StartRequest(intent, "patients")).start
        north.bridge.record_materialization(
            MaterializationRequest(intent, start, "patients", CODE_DIGEST, 1, "text/csv", dataset=table)
        )
        north.stop()
        configure_openlineage(NodeDirectory(north.home), endpoint.url)
        here.start(north)
        form = north.build_step_request("patients")
        intent = north.bridge.submit_step(form).intent
        north.bridge.start_output(StartRequest(intent, "patients"))
        north.bridge.report_failure(FailureRequest(intent, form.run))
        got = [validate_event(trio.run(endpoint.receive_json)) for _ in range(2)]
    assert summarize_events(got) == ["START patients", "FAIL patients"]
    assert [list_dataset_names(each["outputs"]) for each in got] == [
        [("duckdb:///daten/S=C3=BCd=202.duckdb", "a.b")]
    ] * 2


def test_cross_coalition_input_in_preview_uses_preview_dataset_name() -> None:
    with run_receiver() as endpoint, run_study_harness() as here:
        north, _ = create_clinic_and_institute(here)
        north.stop()
        configure_openlineage(NodeDirectory(north.home), endpoint.url)
        here.start(north)
        north.comity("preview", "start", "pr-1", "--class", "data-steward")
        north.make("patients", credential="preview/pr-1")
        north.make("released", "patients", credential="preview/pr-1")
        got = [validate_event(trio.run(endpoint.receive_json)) for _ in range(6)]
    assert {each["name"] for event in got for each in event["inputs"]} == {"preview/pr-1:patients"}


async def test_preview_dataset_and_job_names_have_preview_prefix(place: Path) -> None:
    with run_receiver() as endpoint:
        async with run_connected_nodes(alone(place, endpoint.url)) as houses:
            house = houses[NORTH]
            credential = await publish_automation_credential(house, realms=("preview/pr-1",))
            await materialize_output(
                house,
                await submit_step(house, build_step_request("plain/a", credential=credential.id.hex())),
                b"a",
            )
            _, made = await receive_events(endpoint, 2)
    assert list_dataset_names(made["outputs"]) == [(f"comity://{NORTH}", "preview/pr-1:plain/a")]
    assert made["job"]["name"] == "preview/pr-1:plain/a"


async def test_events_are_queued_in_store_while_endpoint_is_down(place: Path) -> None:
    homes = create_coalition(place, (NORTH,))
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        await plain(houses[NORTH], "old")
    with run_receiver() as gone:
        configure_openlineage(homes[NORTH], gone.url)
    async with run_connected_nodes(homes) as houses:
        house = houses[NORTH]
        await plain(house, "a")
        intent = (await submit_step(house, build_step_request("plain/fails"))).intent
        await house.call_api(lambda its: its.start_output(StartRequest(intent, "plain/fails")))
        await house.call_api(lambda its: its.report_failure(FailureRequest(intent, "run-1")))
        await plain(house, *"bcdefgh")
    with run_receiver(503, 429, 401, 404, 500) as endpoint:
        configure_openlineage(homes[NORTH], endpoint.url)
        async with run_connected_nodes(homes) as houses:
            wanted = [*whole("a"), "START plain/fails", "FAIL plain/fails", *whole(*"bcdefgh")]
            assert summarize_events(await receive_events(endpoint, len(wanted))) == wanted
            # Once a later event has arrived, the position after the earlier events is stored.
            await submit_step(houses[NORTH], build_step_request("forbidden/a"))
            await receive_events(endpoint, 2)
        async with run_connected_nodes(homes) as houses:
            await plain(houses[NORTH], "i")
            while (kind := summarize_events(await receive_events(endpoint, 1))[0]) != "START plain/i":
                assert "forbidden" in kind


@pytest.mark.parametrize("statuses", [(400,), (403, 403, 403)])
async def test_rejected_event_does_not_block_later_events(
    place: Path, statuses: tuple[int, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{SENDER}.REJECTIONS_MAX", 3)
    with run_receiver(503, 503, 503, *statuses) as endpoint:
        async with run_connected_nodes(alone(place, endpoint.url)) as houses:
            await publish_automation_credential(houses[NORTH])
            await plain(houses[NORTH], "a", "b")
            assert summarize_events(await receive_events(endpoint, 3)) == whole("a", "b")[1:]
        assert endpoint.asked == 6 + len(statuses)


async def test_pruned_records_are_skipped(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comity.node.notify.lineage_outbox.RECORD_BATCH_SIZE", 8)
    with run_receiver() as gone:
        homes = alone(place, gone.url)
    async with run_connected_nodes(homes) as houses:
        await publish_automation_credential(houses[NORTH])
        for name in "abc":
            await submit_step(houses[NORTH], build_step_request(f"forbidden/{name}"))
        await plain(houses[NORTH], "a", "b")
    with closing(sqlite3.connect(homes[NORTH].store)) as store, store:
        # The last refusal stays without its intent.
        store.execute(
            "DELETE FROM records WHERE log = 'execution'"
            " AND row < (SELECT max(row) FROM records WHERE kind = 'refusal')"
        )
    with run_receiver() as endpoint:
        configure_openlineage(homes[NORTH], endpoint.url)
        async with run_connected_nodes(homes) as houses:
            await plain(houses[NORTH], "c")
            assert summarize_events(await receive_events(endpoint, 6)) == whole(*"abc")


def test_each_coalition_sends_its_own_decision() -> None:
    with run_receiver() as endpoint, run_study_harness() as here:
        north, _ = create_clinic_and_institute(here)
        north.stop()
        configure_openlineage(NodeDirectory(north.home), endpoint.url)
        here.start(north)
        north.make("patients")
        north.make("released", "patients")
        got = [validate_event(trio.run(endpoint.receive_json)) for _ in range(6)]
    made = {
        each["job"]["namespace"]: each for each in got if summarize_events([each]) == ["COMPLETE released"]
    }
    assert {name: len(get_governance_facet(each)["votes"]) for name, each in made.items()} == {
        f"{north.name}/home": 1,
        f"{north.name}/study": 2,
    }
    assert {tuple(list_dataset_names(each["inputs"])) for each in made.values()} == {
        ((f"comity://{north.name}", "patients"),)
    }


@pytest.mark.quick
def test_token_file_is_validated_and_restored_from_backup(place: Path) -> None:
    home = alone(place, "https://lineage.example/api", "secret-token")[NORTH]
    assert "secret-token" not in repr(read_node_directory(home))
    write_backup(home, place / "backup")
    new = NodeDirectory(place / "new")
    new.path.mkdir(0o700)
    unpack_backup(place / "backup", new)
    assert read_config(new.config).openlineage_token_file == "openlineage-token"
    assert (new.path / "openlineage-token").read_text() == "secret-token\n"
    (home.path / "token").write_text("two\nlines")
    with pytest.raises(ConfigError, match="a single line"):
        read_node_directory(home)
    (home.path / "token").chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        read_node_directory(home)

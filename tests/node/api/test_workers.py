"""Tests workers on other hosts, which reach a node with only an address, a token, and a CA certificate."""

from __future__ import annotations

import base64
import socket
import ssl
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, TypeVar

import pytest
import trio

from api_calls import (
    CODE_DIGEST,
    build_step_request,
    materialize_output,
    publish_automation_credential,
    submit_step,
)
from comity.node.api import bridge_routes, launch_routes, stored_data_routes
from comity.node.client import (
    AbandonRunRequest,
    CheckRequest,
    CodedReason,
    DiscardRequest,
    InvalidTokenError,
    LaunchRequest,
    LaunchStepSpec,
    MaterializationRequest,
    NodeCertificateError,
    NodeClient,
    NodeError,
    NotPermittedError,
    OutputSpec,
    PublicationRequest,
    ReadRequest,
    RunStatusRequest,
    StartRequest,
    WorkerAccess,
    read_worker_access,
)
from comity.node.client.adoption_schemas import AdoptionCandidate, LatestRecord, ProjectGraph
from comity.node.client.column_schemas import ColumnClassesRequest, ContactColumns
from comity.node.client.export_schemas import ReturnedColumns
from comity.node.client.governance_schemas import DeletionRequest, ReleaseRequest
from comity.node.client.model_lineage import ModelLineage, ModelLineageClient
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.step_schemas import FailureRequest, InputRead, RefusalRequest
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import PartitionName
from comity.node.data_subjects.subject_client import fetch_permit_values
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.worker_certificates import (
    encode_worker_ca_certificate,
    ensure_server_certificate_files,
)
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256
from comity.steps.node_access.retrying_client import RetryingClient
from command_line import run_comity
from cutting_proxy import CutPoint, CuttingProxy
from memory_coalition import NORTH
from older_stores import execute_sql
from worker_host import run_worker_host

T = TypeVar("T")


async def ask(access: WorkerAccess, call: Callable[[NodeClient], T]) -> T:
    client = NodeClient.from_worker_access(access)
    return await trio.to_thread.run_sync(lambda: call(client))


@pytest.mark.slow
async def test_worker_can_submit_covered_steps_until_token_is_revoked(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A proxy of the company is not for the node.
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    async with run_worker_host(place) as served:
        access = await served.issue("etl-1", "plain/a")
        answer = await ask(access, lambda client: client.submit_step(build_step_request("plain/a")))
        assert answer.outcome == "execute"
        governed = await ask(access, lambda client: client.get_governed_assets())
        assert (governed.member, governed.namespaces) == (NORTH, [NORTH])
        assert f"{NORTH}/plain/*" in governed.patterns or governed.patterns
        for look in (NodeClient.get_status, NodeClient.list_intents, NodeClient.create_web_ui_link):
            with pytest.raises(NodeError) as raised:
                await ask(access, look)
            assert raised.value.code == "not_found"
        home = served.house.home.path
        assert [row["name"] for row in run_comity("worker", "list", "--home", home, "--json").json] == [
            "etl-1"
        ]
        run_comity("worker", "revoke", "etl-1", "--home", home)
        with pytest.raises(InvalidTokenError, match="revoked"):
            await ask(access, lambda client: client.get_step(answer.intent))
        # The same name is free again, and the old token stays unknown.
        await served.issue("etl-1", "plain/a")
        with pytest.raises(InvalidTokenError):
            await ask(access, lambda client: client.get_step(answer.intent))


@pytest.mark.slow
async def test_expired_token_error_reports_expiry(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_worker_host(place) as served:
        before = time.time() - 2 * 86_400
        with monkeypatch.context() as earlier:
            earlier.setattr(time, "time", lambda: before)
            access = await served.issue("old", "**", days="1")
        with pytest.raises(InvalidTokenError, match="The token for the worker old expired on"):
            await ask(access, NodeClient.list_partner_assets)


@pytest.mark.slow
async def test_accepts_all_ca_formats_and_rejects_wrong_ca_or_hostname(
    place: Path,
) -> None:
    async with run_worker_host(place, workers_names=("localhost",)) as served:
        access = await served.issue("etl", "**")
        assert access.node.startswith("https://localhost:")
        pem = ssl.DER_cert_to_PEM_cert(base64.b64decode(access.ca))
        file = place / "ca.pem"
        file.write_text(pem)
        for ca in (access.ca, pem, pem.replace("\n", "\\n"), pem.replace("\n", " "), str(file)):
            assert await ask(replace(access, ca=ca), NodeClient.list_partner_assets) == []
        elsewhere = NodeDirectory(place / "elsewhere")
        elsewhere.create()
        other = encode_worker_ca_certificate(
            elsewhere, read_config(served.house.home.config), int(time.time())
        )
        with pytest.raises(NodeCertificateError, match="Cannot verify the node's certificate"):
            await ask(replace(access, ca=other), NodeClient.list_partner_assets)
        port = access.node.rpartition(":")[2]
        with pytest.raises(NodeCertificateError, match="names"):
            # The same address in another spelling, for which the certificate does not hold.
            await ask(replace(access, node=f"https://127.1:{port}"), NodeClient.list_partner_assets)


# Bounds

PLAIN_B = f"{NORTH}/plain/b"


def outside(intent: str, start: str, actuation: str) -> dict[str, Callable[[NodeClient], object]]:
    """For each route a request of a worker that is about another asset than its own."""
    digest = sha256(b"b").hex()
    cause = [CodedReason("row_count_wrong")]
    launch = LaunchRequest(
        "dagster", "run-9", "study", CODE_DIGEST, [LaunchStepSpec("plain/b", [OutputSpec("plain/b")])]
    )
    return {
        "/v1/steps": lambda its: its.submit_step(build_step_request("plain/b")),
        "/v1/steps/{intent}": lambda its: its.get_step(intent),
        "/v1/explanations": lambda its: its.explain(build_step_request("plain/b")),
        "/v1/reads": lambda its: its.verify_input(ReadRequest("", "plain/b", digest, 1)),
        "/v1/starts": lambda its: its.start_output(StartRequest(intent, "plain/b")),
        "/v1/actuations": lambda its: its.record_materialization(
            MaterializationRequest(intent, start, "plain/b", digest, 1, "text/csv")
        ),
        "/v1/discards": lambda its: its.record_discard(
            DiscardRequest(intent, start, "plain/b", digest, 1, "text/csv", cause)
        ),
        "/v1/checks": lambda its: its.record_check(CheckRequest("plain/b", actuation, "rows", passed=False)),
        "/v1/refusals": lambda its: its.report_refusal(
            RefusalRequest("run-1", "plain/b", ["plain/b"], "said by nobody")
        ),
        "/v1/predicted-refusals": lambda its: its.report_predicted_refusal(
            RefusalRequest("run-1", "plain/b", ["plain/b"], "refused")
        ),
        "/v1/steps/{intent}/columns": lambda its: its.get_compared_columns(intent),
        "/v1/contact-columns": lambda its: its.report_contact_columns(ContactColumns("plain/b", {})),
        "/v1/column-classes": lambda its: its.find_column_classes(ColumnClassesRequest("plain/b", [])),
        "/v1/returned-columns": lambda its: its.report_returned_columns(ReturnedColumns("plain/b", [])),
        "/v1/failures": lambda its: its.report_failure(FailureRequest(intent, "run-1")),
        "/v1/publications": lambda its: its.record_publication(
            PublicationRequest(actuation, "/copy", "/exchange")
        ),
        "/v1/releases": lambda its: its.check_release(ReleaseRequest(actuation, NORTH)),
        "/v1/deletions": lambda its: its.record_deletion(DeletionRequest(actuation, "exchange", 1)),
        "/v1/launches": lambda its: its.submit_launch(launch),
        "/v1/values": lambda its: fetch_permit_values(its, intent),
    }


UNBOUNDED = {
    "/v1/table-reads",
    "/v1/export-sources",
    "/v1/unknown-records",
    "/v1/dbt-declarations",
    "/v1/governed-assets",
    "/v1/partner-assets",
    "/v1/kept-results",
    "/v1/out-of-date",
}
"""Every worker may read what policy covers, what partners publish, and the results and old versions of its assets."""
OF_RUNS = {"/v1/launches/standings", "/v1/launches/held", "/v1/launches/ended"}
OF_STORED_DATA = {"/v1/latest-records", "/v1/adoption-plans", "/v1/relations", "/v1/model-lineage"}


async def test_every_route_enforces_worker_token_scope(place: Path) -> None:
    async with run_worker_host(place) as served:
        answer = await submit_step(served.house, build_step_request("plain/b"))
        access = await served.issue("etl", "plain/a")
        started = await served.house.call_api(
            lambda its: its.start_output(StartRequest(answer.intent, "plain/b"))
        )
        made = await submit_step(served.house, build_step_request("plain/b", run="run-2"))
        await materialize_output(served.house, made, b"b")
        lineage: Any = await served.house.call_api(lambda its: its.get_lineage("plain/b"), "reader")
        calls = outside(answer.intent, started.start, lineage["target"])
        modules = (bridge_routes, launch_routes, stored_data_routes)
        routes = {route.path for each in modules for route in each.routes.operations}
        assert routes == calls.keys() | UNBOUNDED | OF_RUNS | OF_STORED_DATA
        names = [PartitionName("plain/a"), PartitionName("plain/b")]
        records = StoredDataClient(NodeClient.from_worker_access(access))
        found = await trio.to_thread.run_sync(records.list_latest_records, names)
        assert found == [LatestRecord(), LatestRecord("outside_of_token")]
        worker = ModelLineageClient(NodeClient.from_worker_access(access))
        traced = [ModelLineage(name.asset, []) for name in names]
        await trio.to_thread.run_sync(worker.save_lineage, traced)
        await served.house.call_api(
            lambda its: ModelLineageClient(its).save_lineage([ModelLineage("plain/c", [])])
        )
        assets = ["plain/a", "plain/b", "plain/c"]
        assert await trio.to_thread.run_sync(worker.fetch_lineage, assets) == traced[:1]
        request = RelationsRequest(inputs=names)
        assert len((await served.house.call_api(lambda its: its.find_relations(request))).inputs) == 1
        assert (await trio.to_thread.run_sync(records.find_relations, request)).inputs == []
        with pytest.raises(NotPermittedError):
            await trio.to_thread.run_sync(
                records.plan_adoption, [AdoptionCandidate("plain/a")], ProjectGraph()
            )
        for route, call in calls.items():
            with pytest.raises(NotPermittedError) as raised:
                await ask(access, call)
            assert (route, raised.value.code) == (route, "outside_of_token")
            assert f"the worker etl does not cover {PLAIN_B}. It covers only: {NORTH}/plain/a" in str(
                raised.value
            )
            assert "comity worker issue" in raised.value.hint
        with pytest.raises(NotPermittedError, match="Only the operator"):
            await ask(access, lambda its: its.record_deletion(DeletionRequest(lineage["target"], "store", 1)))
        # Nor does it learn what was withheld from a version that it has not read.
        failed = RefusalRequest("run-1", "x", ["plain/a"], "failed", inputs=[InputRead(lineage["target"])])
        with pytest.raises(NotPermittedError, match=PLAIN_B):
            await ask(access, lambda its: its.report_refusal(failed))
        # An intent of its own does not open those of others, and no policy covers the scratch.
        assert (
            await ask(access, lambda its: its.submit_step(build_step_request("plain/a")))
        ).outcome == "execute"
        assert (
            await ask(access, lambda its: its.submit_step(build_step_request("scratch")))
        ).outcome == "ungoverned"


async def test_worker_cannot_start_another_asset_by_appending_it_to_its_own(place: Path) -> None:
    async with run_worker_host(place) as served:
        other = await submit_step(served.house, build_step_request("plain/b"))
        access = await served.issue("etl", "plain/a")
        own = await ask(access, lambda its: its.submit_step(build_step_request("plain/a")))
        request = StartRequest(own.intent, "plain/a", following=[StartRequest(other.intent, "plain/b")])
        assert (await ask(access, lambda its: its.start_output(request))).following == []
        assert len((await served.house.call_api(lambda its: its.start_output(request))).following) == 1


async def test_worker_sees_only_held_runs_for_its_own_assets(place: Path) -> None:
    async with run_worker_host(place) as served:

        def launch(run: str, asset: str) -> LaunchRequest:
            steps = [LaunchStepSpec(asset, [OutputSpec(asset, media_type="text/csv")])]
            return LaunchRequest("dagster", run, "study", CODE_DIGEST, steps, holds=True)

        # The approval of a person is missing.
        assert (await served.house.call_api(lambda its: its.submit_launch(launch("run-1", "pooled")))).steps[
            0
        ].outcome == "defer"
        own = await served.issue("own", "pooled")
        other = await served.issue("other", "plain/a")
        assert await ask(own, lambda its: its.list_held_runs()) == ["run-1"]
        assert await ask(other, lambda its: its.list_held_runs()) == []
        asked = RunStatusRequest(["run-1"])
        assert [each.standing for each in await ask(own, lambda its: its.get_run_statuses(asked))] == [
            "waits"
        ]
        assert [each.standing for each in await ask(other, lambda its: its.get_run_statuses(asked))] == [
            "unknown"
        ]
        with pytest.raises(NotPermittedError, match="does not cover"):
            await ask(other, lambda its: its.abandon_run(AbandonRunRequest("run-1")))
        assert len((await ask(own, lambda its: its.abandon_run(AbandonRunRequest("run-1")))).withdrawn) == 1


async def test_preview_worker_is_limited_to_its_environment(place: Path) -> None:
    async with run_worker_host(place) as served:
        access = await served.issue("trial", "**", realm="preview/trial")
        with pytest.raises(
            NotPermittedError,
            match="environment production, but the token for the worker trial is limited to preview/trial",
        ):
            await ask(access, lambda its: its.submit_step(build_step_request("plain/a")))
        trial = await publish_automation_credential(served.house, realms=("preview/trial",))
        form = build_step_request("plain/a", credential=trial.id.hex())
        assert (await ask(access, lambda its: its.submit_step(form))).outcome == "execute"


# Lost connections


@pytest.mark.slow
@pytest.mark.parametrize("cut", ["before", "after", "within"])
async def test_retry_after_lost_response_is_idempotent(
    place: Path, cut: CutPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.steps.node_access.retrying_client.RETRY_INTERVAL_S", 0.02)
    async with run_worker_host(place) as served:
        proxy = CuttingProxy(await served.issue("etl", "plain/**"), served.house.home)
        with proxy.serve() as access:
            client = RetryingClient(NodeClient.from_worker_access(access), 20.0)

            async def twice(call: Callable[[NodeClient], T]) -> T:
                """The answer after a cut, which is that of a request that nobody cuts."""
                proxy.cuts.append(cut)
                before = len(proxy.arrived)
                answer = await trio.to_thread.run_sync(lambda: call(client))
                assert len(proxy.arrived) - before == (1 if cut == "before" else 2)
                return answer

            answer = await twice(lambda its: its.submit_step(build_step_request("plain/a")))
            started = await twice(lambda its: its.start_output(StartRequest(answer.intent, "plain/a")))
            assert started.attempt == 1
            digest = sha256(b"a").hex()
            cause = [CodedReason("row_count_wrong")]
            common: Any = (answer.intent, started.start, "plain/a", digest, 1, "text/csv")
            await twice(lambda its: its.record_discard(DiscardRequest(*common, cause)))
            second = await twice(lambda its: its.start_output(StartRequest(answer.intent, "plain/a")))
            assert second.attempt == 2
            result = MaterializationRequest(answer.intent, second.start, *common[2:])
            made = await twice(lambda its: its.record_materialization(result))
            for passed in (True, False):
                check = CheckRequest("plain/a", made.actuation, "rows", passed=passed, severity="warn")
                await twice(lambda its, check=check: its.record_check(check))
            refusal = RefusalRequest("run-1", "plain/a", ["plain/a"], "refused here")
            await twice(lambda its: its.report_refusal(refusal))
        kinds = ("intent", "start", "actuation", "verification", "observation")
        count = dict(execute_sql(served.house.home.store, "SELECT kind, count(*) FROM records GROUP BY kind"))
        assert [count[kind] for kind in kinds] == [1, 2, 2, 1, 3], "one observation begins the log"
        why: Any = await served.house.call_api(lambda its: its.get_explanation("run-1"), "reader")
        assert len(why["refused"]) == 1


async def test_expiring_certificate_is_renewed_without_restart(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.api.worker_port.RENEWAL_INTERVAL_S", 0.05)
    async with run_worker_host(place) as served:
        home = served.house.home
        config = read_config(served.house.home.config)
        host, port = config.workers_listen.split(":")
        shown = {await trio.to_thread.run_sync(ssl.get_server_certificate, (host, int(port)))}
        # As after two months: the certificate in the home ends within one.
        home.worker_server.unlink()
        old = ensure_server_certificate_files(home, config, int(time.time()) - 61 * 86_400)[0].read_text()
        with trio.fail_after(20):
            while len(shown) < 2:
                shown.add(await trio.to_thread.run_sync(ssl.get_server_certificate, (host, int(port))))
        assert not any(each.strip() in old for each in shown)


async def test_idle_worker_connections_do_not_block_local_clients(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.api.worker_port.configure_connection_limit", lambda: 4)
    async with run_worker_host(place) as served:
        access = await served.issue("etl", "**")
        with ExitStack() as crowd:
            for _ in range(12):
                port = int(access.node.rpartition(":")[2])
                crowd.enter_context(socket.create_connection(("127.0.0.1", port)))
            assert (await submit_step(served.house, build_step_request("plain/a"))).outcome == "execute"
            # They have not even begun to encrypt, so a worker takes the place of one.
            assert await ask(access, NodeClient.list_partner_assets) == []


# Variables


@pytest.mark.parametrize(
    ("variables", "said"),
    [
        ({"COMITY_NODE": "https://n:1", "COMITY_TOKEN": "t"}, "COMITY_CA is not set"),
        ({"COMITY_CA": "x"}, "COMITY_NODE and COMITY_TOKEN are not set"),
        (
            {"COMITY_HOME": "/home", "COMITY_NODE": "https://n:1"},
            "COMITY_HOME and COMITY_NODE cannot both be set",
        ),
    ],
)
def test_rejects_inconsistent_environment_variables(variables: dict[str, str], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        read_worker_access(variables)


@pytest.mark.parametrize(
    ("node", "ca", "said"),
    [
        ("http://n:1", "x", "COMITY_NODE must have the format https://HOST:PORT, got 'http://n:1'"),
        ("https://n", "x", "must have the format https://HOST:PORT"),
        ("https://n:999999", "x", "must have the format https://HOST:PORT"),
        ("https://n:1", "/nowhere.pem", "COMITY_CA: cannot read '/nowhere.pem'"),
        ("https://n:1", "MI" + "A" * 62, "COMITY_CA is not a valid certificate"),
    ],
)
def test_error_identifies_invalid_environment_variable(node: str, ca: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        NodeClient.from_worker_access(WorkerAccess(node, "token", ca))

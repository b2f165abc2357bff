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
from typing import Any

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
from comity.node.client.export_schemas import DirectWriteRequest, ReturnedColumns
from comity.node.client.governance_schemas import DeletionRequest, ReleaseRequest
from comity.node.client.model_lineage import ModelLineage, ModelLineageClient
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.client.step_schemas import FailureRequest, InputRead, RefusalRequest
from comity.node.client.stored_data_client import StoredDataClient
from comity.node.client.stored_data_schemas import PartitionName
from comity.node.client.subject_client import fetch_permit_values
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


async def call_as_worker[T](access: WorkerAccess, call: Callable[[NodeClient], T]) -> T:
    client = NodeClient.from_worker_access(access)
    return await trio.to_thread.run_sync(lambda: call(client))


@pytest.mark.slow
async def test_worker_can_submit_covered_steps_until_token_is_revoked(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A proxy of the company is not for the node.
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    async with run_worker_host(temp_dir) as served:
        access = await served.issue("etl-1", "plain/a")
        response = await call_as_worker(
            access, lambda client: client.submit_step(build_step_request("plain/a"))
        )
        assert response.outcome == "execute"
        governed = await call_as_worker(access, lambda client: client.get_governed_assets())
        assert (governed.member, governed.namespaces) == (NORTH, [NORTH])
        assert f"{NORTH}/plain/*" in governed.patterns or governed.patterns
        for read_method in (NodeClient.get_status, NodeClient.list_intents, NodeClient.create_web_ui_link):
            with pytest.raises(NodeError) as raised:
                await call_as_worker(access, read_method)
            assert raised.value.code == "not_found"
        home = served.node.home.path
        assert [row["name"] for row in run_comity("worker", "list", "--home", home, "--json").json] == [
            "etl-1"
        ]
        run_comity("worker", "revoke", "etl-1", "--home", home)
        with pytest.raises(InvalidTokenError, match="revoked"):
            await call_as_worker(access, lambda client: client.get_step(response.intent))
        # The same name is free again, and the old token stays unknown.
        await served.issue("etl-1", "plain/a")
        with pytest.raises(InvalidTokenError):
            await call_as_worker(access, lambda client: client.get_step(response.intent))


@pytest.mark.slow
async def test_expired_token_error_reports_expiry(temp_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with run_worker_host(temp_dir) as served:
        before = time.time() - 2 * 86_400
        with monkeypatch.context() as earlier:
            earlier.setattr(time, "time", lambda: before)
            access = await served.issue("old", "**", days="1")
        with pytest.raises(InvalidTokenError, match="The token for the worker old expired on"):
            await call_as_worker(access, NodeClient.list_partner_assets)


@pytest.mark.slow
async def test_accepts_all_ca_formats_and_rejects_wrong_ca_or_hostname(
    temp_dir: Path,
) -> None:
    async with run_worker_host(temp_dir, workers_names=("localhost",)) as served:
        access = await served.issue("etl", "**")
        assert access.node.startswith("https://localhost:")
        pem = ssl.DER_cert_to_PEM_cert(base64.b64decode(access.ca))
        file = temp_dir / "ca.pem"
        file.write_text(pem)
        for ca in (access.ca, pem, pem.replace("\n", "\\n"), pem.replace("\n", " "), str(file)):
            assert await call_as_worker(replace(access, ca=ca), NodeClient.list_partner_assets) == []
        other_home = NodeDirectory(temp_dir / "elsewhere")
        other_home.create()
        other = encode_worker_ca_certificate(
            other_home, read_config(served.node.home.config), int(time.time())
        )
        with pytest.raises(NodeCertificateError, match="Cannot verify the node's certificate"):
            await call_as_worker(replace(access, ca=other), NodeClient.list_partner_assets)
        port = access.node.rpartition(":")[2]
        with pytest.raises(NodeCertificateError, match="names"):
            # The same address in another spelling, for which the certificate does not hold.
            await call_as_worker(
                replace(access, node=f"https://127.1:{port}"), NodeClient.list_partner_assets
            )


# Bounds

PLAIN_B = f"{NORTH}/plain/b"


def build_out_of_scope_calls(
    intent: str, start: str, actuation: str
) -> dict[str, Callable[[NodeClient], object]]:
    """For each route a request of a worker that is about another asset than its own."""
    digest = sha256(b"b").hex()
    cause = [CodedReason("row_count_wrong")]
    launch_request = LaunchRequest(
        "dagster", "run-9", "study", CODE_DIGEST, [LaunchStepSpec("plain/b", [OutputSpec("plain/b")])]
    )
    return {
        "/v1/steps": lambda client: client.submit_step(build_step_request("plain/b")),
        "/v1/steps/{intent}": lambda client: client.get_step(intent),
        "/v1/explanations": lambda client: client.explain(build_step_request("plain/b")),
        "/v1/reads": lambda client: client.verify_input(ReadRequest("", "plain/b", digest, 1)),
        "/v1/starts": lambda client: client.start_output(StartRequest(intent, "plain/b")),
        "/v1/actuations": lambda client: client.record_materialization(
            MaterializationRequest(intent, start, "plain/b", digest, 1, "text/csv")
        ),
        "/v1/discards": lambda client: client.record_discard(
            DiscardRequest(intent, start, "plain/b", digest, 1, "text/csv", cause)
        ),
        "/v1/checks": lambda client: client.record_check(
            CheckRequest("plain/b", actuation, "rows", passed=False)
        ),
        "/v1/refusals": lambda client: client.report_refusal(
            RefusalRequest("run-1", "plain/b", ["plain/b"], "said by nobody")
        ),
        "/v1/predicted-refusals": lambda client: client.report_predicted_refusal(
            RefusalRequest("run-1", "plain/b", ["plain/b"], "refused")
        ),
        "/v1/steps/{intent}/columns": lambda client: client.get_compared_columns(intent),
        "/v1/contact-columns": lambda client: client.report_contact_columns(ContactColumns("plain/b", {})),
        "/v1/column-classes": lambda client: client.find_column_classes(ColumnClassesRequest("plain/b", [])),
        "/v1/direct-writes": lambda client: client.check_direct_write(DirectWriteRequest("plain/b", [], [])),
        "/v1/returned-columns": lambda client: client.report_returned_columns(ReturnedColumns("plain/b", [])),
        "/v1/failures": lambda client: client.report_failure(FailureRequest(intent, "run-1")),
        "/v1/publications": lambda client: client.record_publication(
            PublicationRequest(actuation, "/copy", "/exchange")
        ),
        "/v1/releases": lambda client: client.check_release(ReleaseRequest(actuation, NORTH)),
        "/v1/deletions": lambda client: client.record_deletion(DeletionRequest(actuation, "exchange", 1)),
        "/v1/launches": lambda client: client.submit_launch(launch_request),
        "/v1/values": lambda client: fetch_permit_values(client, intent),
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
RUN_ROUTES = {"/v1/launches/standings", "/v1/launches/held", "/v1/launches/ended"}
STORED_DATA_ROUTES = {"/v1/latest-records", "/v1/adoption-plans", "/v1/relations", "/v1/model-lineage"}


async def test_every_route_enforces_worker_token_scope(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as served:
        response = await submit_step(served.node, build_step_request("plain/b"))
        access = await served.issue("etl", "plain/a")
        started = await served.node.call_api(
            lambda client: client.start_output(StartRequest(response.intent, "plain/b"))
        )
        step_response = await submit_step(served.node, build_step_request("plain/b", run="run-2"))
        await materialize_output(served.node, step_response, b"b")
        lineage: Any = await served.node.call_api(lambda client: client.get_lineage("plain/b"), "reader")
        calls = build_out_of_scope_calls(response.intent, started.start, lineage["target"])
        modules = (bridge_routes, launch_routes, stored_data_routes)
        routes = {route.path for module in modules for route in module.routes.operations}
        assert routes == calls.keys() | UNBOUNDED | RUN_ROUTES | STORED_DATA_ROUTES
        names = [PartitionName("plain/a"), PartitionName("plain/b")]
        records = StoredDataClient(NodeClient.from_worker_access(access))
        latest_records = await trio.to_thread.run_sync(records.list_latest_records, names)
        assert latest_records == [LatestRecord(), LatestRecord("outside_of_token")]
        worker = ModelLineageClient(NodeClient.from_worker_access(access))
        traced = [ModelLineage(name.asset, []) for name in names]
        await trio.to_thread.run_sync(worker.save_lineage, traced)
        await served.node.call_api(
            lambda client: ModelLineageClient(client).save_lineage([ModelLineage("plain/c", [])])
        )
        assets = ["plain/a", "plain/b", "plain/c"]
        assert await trio.to_thread.run_sync(worker.fetch_lineage, assets) == traced[:1]
        request = RelationsRequest(inputs=names)
        assert len((await served.node.call_api(lambda client: client.find_relations(request))).inputs) == 1
        assert (await trio.to_thread.run_sync(records.find_relations, request)).inputs == []
        with pytest.raises(NotPermittedError):
            await trio.to_thread.run_sync(
                records.plan_adoption, [AdoptionCandidate("plain/a")], ProjectGraph()
            )
        for route, call in calls.items():
            with pytest.raises(NotPermittedError) as raised:
                await call_as_worker(access, call)
            assert (route, raised.value.code) == (route, "outside_of_token")
            assert f"the worker etl does not cover {PLAIN_B}. It covers only: {NORTH}/plain/a" in str(
                raised.value
            )
            assert "comity worker issue" in raised.value.hint
        with pytest.raises(NotPermittedError, match="Only the operator"):
            await call_as_worker(
                access, lambda client: client.record_deletion(DeletionRequest(lineage["target"], "store", 1))
            )
        # Nor does it learn what was withheld from a version that it has not read.
        failed = RefusalRequest("run-1", "x", ["plain/a"], "failed", inputs=[InputRead(lineage["target"])])
        with pytest.raises(NotPermittedError, match=PLAIN_B):
            await call_as_worker(access, lambda client: client.report_refusal(failed))
        # An intent of its own does not open those of others, and no policy covers the scratch.
        assert (
            await call_as_worker(access, lambda client: client.submit_step(build_step_request("plain/a")))
        ).outcome == "execute"
        assert (
            await call_as_worker(access, lambda client: client.submit_step(build_step_request("scratch")))
        ).outcome == "ungoverned"


async def test_worker_cannot_start_another_asset_by_appending_it_to_its_own(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as served:
        other = await submit_step(served.node, build_step_request("plain/b"))
        access = await served.issue("etl", "plain/a")
        own_response = await call_as_worker(
            access, lambda client: client.submit_step(build_step_request("plain/a"))
        )
        request = StartRequest(
            own_response.intent, "plain/a", following=[StartRequest(other.intent, "plain/b")]
        )
        assert (await call_as_worker(access, lambda client: client.start_output(request))).following == []
        assert len((await served.node.call_api(lambda client: client.start_output(request))).following) == 1


async def test_worker_sees_only_held_runs_for_its_own_assets(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as served:

        def build_launch_request(run: str, asset: str) -> LaunchRequest:
            steps = [LaunchStepSpec(asset, [OutputSpec(asset, media_type="text/csv")])]
            return LaunchRequest("dagster", run, "study", CODE_DIGEST, steps, holds=True)

        # The approval of a person is missing.
        assert (
            await served.node.call_api(
                lambda client: client.submit_launch(build_launch_request("run-1", "pooled"))
            )
        ).steps[0].outcome == "defer"
        own_access = await served.issue("own", "pooled")
        other = await served.issue("other", "plain/a")
        assert await call_as_worker(own_access, lambda client: client.list_held_runs()) == ["run-1"]
        assert await call_as_worker(other, lambda client: client.list_held_runs()) == []
        status_request = RunStatusRequest(["run-1"])
        assert [
            run_status.standing
            for run_status in await call_as_worker(
                own_access, lambda client: client.get_run_statuses(status_request)
            )
        ] == ["waits"]
        assert [
            run_status.standing
            for run_status in await call_as_worker(
                other, lambda client: client.get_run_statuses(status_request)
            )
        ] == ["unknown"]
        with pytest.raises(NotPermittedError, match="does not cover"):
            await call_as_worker(other, lambda client: client.abandon_run(AbandonRunRequest("run-1")))
        assert (
            len(
                (
                    await call_as_worker(
                        own_access, lambda client: client.abandon_run(AbandonRunRequest("run-1"))
                    )
                ).withdrawn
            )
            == 1
        )


async def test_preview_worker_is_limited_to_its_environment(temp_dir: Path) -> None:
    async with run_worker_host(temp_dir) as served:
        access = await served.issue("trial", "**", environment="preview/trial")
        with pytest.raises(
            NotPermittedError,
            match="environment production, but the token for the worker trial is limited to preview/trial",
        ):
            await call_as_worker(access, lambda client: client.submit_step(build_step_request("plain/a")))
        trial_credential = await publish_automation_credential(served.node, realms=("preview/trial",))
        request = build_step_request("plain/a", credential=trial_credential.id.hex())
        assert (await call_as_worker(access, lambda client: client.submit_step(request))).outcome == "execute"


# Lost connections


@pytest.mark.slow
@pytest.mark.parametrize("cut", ["before", "after", "within"])
async def test_retry_after_lost_response_is_idempotent(
    temp_dir: Path, cut: CutPoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.steps.node_access.retrying_client.RETRY_INTERVAL_S", 0.02)
    async with run_worker_host(temp_dir) as served:
        proxy = CuttingProxy(await served.issue("etl", "plain/**"), served.node.home)
        with proxy.serve() as access:
            client = RetryingClient(NodeClient.from_worker_access(access), 20.0)

            async def call_with_retry[T](call: Callable[[NodeClient], T]) -> T:
                """The answer after a cut, which is that of a request that nobody cuts."""
                proxy.cuts.append(cut)
                before = len(proxy.arrived)
                response = await trio.to_thread.run_sync(lambda: call(client))
                assert len(proxy.arrived) - before == (1 if cut == "before" else 2)
                return response

            response = await call_with_retry(lambda client: client.submit_step(build_step_request("plain/a")))
            started = await call_with_retry(
                lambda client: client.start_output(StartRequest(response.intent, "plain/a"))
            )
            assert started.attempt == 1
            digest = sha256(b"a").hex()
            cause = [CodedReason("row_count_wrong")]
            common: Any = (response.intent, started.start, "plain/a", digest, 1, "text/csv")
            await call_with_retry(lambda client: client.record_discard(DiscardRequest(*common, cause)))
            second = await call_with_retry(
                lambda client: client.start_output(StartRequest(response.intent, "plain/a"))
            )
            assert second.attempt == 2
            result = MaterializationRequest(response.intent, second.start, *common[2:])
            materialization = await call_with_retry(lambda client: client.record_materialization(result))
            for passed in (True, False):
                check = CheckRequest(
                    "plain/a", materialization.actuation, "rows", passed=passed, severity="warn"
                )
                await call_with_retry(lambda client, check=check: client.record_check(check))
            refusal = RefusalRequest("run-1", "plain/a", ["plain/a"], "refused here")
            await call_with_retry(lambda client: client.report_refusal(refusal))
        kinds = ("intent", "start", "actuation", "verification", "observation")
        count = dict(execute_sql(served.node.home.store, "SELECT kind, count(*) FROM records GROUP BY kind"))
        assert [count[kind] for kind in kinds] == [1, 2, 2, 1, 3], "one observation begins the log"
        why: Any = await served.node.call_api(lambda client: client.get_explanation("run-1"), "reader")
        assert len(why["refused"]) == 1


async def test_expiring_certificate_is_renewed_without_restart(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.api.worker_port.RENEWAL_INTERVAL_S", 0.05)
    async with run_worker_host(temp_dir) as served:
        home = served.node.home
        config = read_config(served.node.home.config)
        host, port = config.workers_listen.split(":")
        certificates = {await trio.to_thread.run_sync(ssl.get_server_certificate, (host, int(port)))}
        # As after two months: the certificate in the home ends within one.
        home.worker_server.unlink()
        old = ensure_server_certificate_files(home, config, int(time.time()) - 61 * 86_400)[0].read_text()
        with trio.fail_after(20):
            while len(certificates) < 2:
                certificates.add(await trio.to_thread.run_sync(ssl.get_server_certificate, (host, int(port))))
        assert not any(certificate.strip() in old for certificate in certificates)


async def test_idle_worker_connections_do_not_block_local_clients(
    temp_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comity.node.api.worker_port.configure_connection_limit", lambda: 4)
    async with run_worker_host(temp_dir) as served:
        access = await served.issue("etl", "**")
        with ExitStack() as connections:
            for _ in range(12):
                port = int(access.node.rpartition(":")[2])
                connections.enter_context(socket.create_connection(("127.0.0.1", port)))
            assert (await submit_step(served.node, build_step_request("plain/a"))).outcome == "execute"
            # They have not even begun to encrypt, so a worker takes the place of one.
            assert await call_as_worker(access, NodeClient.list_partner_assets) == []


# Variables


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"COMITY_NODE": "https://n:1", "COMITY_TOKEN": "t"}, "COMITY_CA is not set"),
        ({"COMITY_CA": "x"}, "COMITY_NODE and COMITY_TOKEN are not set"),
        (
            {"COMITY_HOME": "/home", "COMITY_NODE": "https://n:1"},
            "COMITY_HOME and COMITY_NODE cannot both be set",
        ),
    ],
)
def test_rejects_inconsistent_environment_variables(variables: dict[str, str], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        read_worker_access(variables)


@pytest.mark.parametrize(
    ("node", "ca", "message"),
    [
        ("http://n:1", "x", "COMITY_NODE must have the format https://HOST:PORT, got 'http://n:1'"),
        ("https://n", "x", "must have the format https://HOST:PORT"),
        ("https://n:999999", "x", "must have the format https://HOST:PORT"),
        ("https://n:1", "/nowhere.pem", "COMITY_CA: cannot read '/nowhere.pem'"),
        ("https://n:1", "MI" + "A" * 62, "COMITY_CA is not a valid certificate"),
    ],
)
def test_error_identifies_invalid_environment_variable(node: str, ca: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        NodeClient.from_worker_access(WorkerAccess(node, "token", ca))

"""Runs steps that end in every status and delivery status of an audit report row, for report tests and vectors."""

from pathlib import Path
from typing import Any

import pytest

from api_calls import (
    PURPOSES_WITH_EXECUTION_MODES,
    build_step_request,
    publish_automation_credential,
    run_solo_node,
    submit_step,
)
from audit_scenario import run_cli
from comity.attestation.authority.authoring import NO_SALT
from comity.libraries.openpgp import KeyDetails
from comity.node.client import (
    CodedReason,
    DiscardRequest,
    MaterializationRequest,
    OutputSpec,
    StartRequest,
    StepResponse,
)
from comity.node.client.delivery_schemas import (
    EXPORT_ORCHESTRATOR,
    DeliveryRequest,
    ExportRoute,
    SendCheckRequest,
)
from comity.node.client.recipient_client import publish_recipients, report_attempt_failure
from comity.node.client.recipient_schemas import (
    AttemptFailureRequest,
    Feed,
    RecipientEntry,
    RecipientsRequest,
)
from comity.node.core.service import CoalitionService
from comity.protocol.bodies.execution import Observation
from comity.protocol.bodies.governance import AssetRule
from comity.protocol.bodies.stops import STOP_CLAIM, Stop, StopStatus
from comity.protocol.serialization.identifiers import sha256
from command_line import run_comity
from in_process_nodes import InProcessNode, create_signing_context
from memory_coalition import build_policy_body
from node_barrier import settle
from study_coalitions import INSTITUTE, NORTH, StudyHarness, StudyMember, build_policy_toml

VENDOR = "=Mail <b>Vendor</b>"
POLICY = build_policy_body(
    assets=(*build_policy_body().assets, AssetRule("*/export/**", "outgoing", declared_recipient=VENDOR)),
    purposes=PURPOSES_WITH_EXECUTION_MODES,
)
DESTINATION = '=s3://hidden-bucket/<b>"Müller"</b>,@vendor.csv'
EXPORT_POLICY = build_policy_toml({"*/exports/**": "outgoing", "*/lists/**": "internal"})


class StepRunner:
    def __init__(self, node: InProcessNode, service: CoalitionService) -> None:
        self.node = node
        self.service = service

    async def submit(self, *names: str, isolates: bool = False, **changes: Any) -> StepResponse:
        outputs = [
            OutputSpec(*name.split("@"), media_type="text/csv", reversible=isolates, isolates=isolates)
            for name in names
        ]
        return await submit_step(self.node, build_step_request(outputs[0].asset, outputs=outputs, **changes))

    async def write(self, step: StepResponse, asset: str, partition: str = "", run: str = "") -> None:
        start = await self.node.call_api(
            lambda client: client.start_output(StartRequest(step.intent, asset, partition, run))
        )
        request = MaterializationRequest(
            step.intent, start.start, asset, "ab" * 32, 1, "text/csv", partition, salted=bool(step.salted)
        )
        await self.node.call_api(lambda client: client.record_materialization(request))

    async def discard(self, step: StepResponse, asset: str, cause: str = "staged_bytes_changed") -> None:
        start = await self.node.call_api(lambda client: client.start_output(StartRequest(step.intent, asset)))
        request = DiscardRequest(
            step.intent,
            start.start,
            asset,
            "cd" * 32,
            1,
            "text/csv",
            [CodedReason(cause)],
            passed=cause == "dry_run",
        )
        await self.node.call_api(lambda client: client.record_discard(request))

    async def stop(
        self, step: StepResponse, asset: str, status: StopStatus, *causes: str, by_node: bool = True
    ) -> None:
        core = self.service.core
        identity = core.identity.signing_identity
        if not by_node:
            identity = create_signing_context(self.node.home).load_organization_identity(None, core.coalition)

        def sign() -> None:
            tracked = core.requester.get_tracked_intent(bytes.fromhex(step.intent))
            assets = [group.asset.partition("/")[2] for group in tracked.intent.body.classes]
            (parameters,) = Stop(status, causes, frozenset([assets.index(asset)])).to_parameters()
            body = Observation(NO_SALT, STOP_CLAIM, parameters=parameters)
            subject = (tracked.current_permit.id,)
            record = identity.create_record(
                "observation", body, core.clock.now(), subject=subject, outcome="observed"
            )
            core.publish([record], set())

        await self.service.call(sign)


async def _run_steps(steps: StepRunner) -> None:
    step = await steps.submit("export/blocked", "export/clean", "forbidden/omitted")
    await steps.write(step, "export/clean")
    await steps.discard(step, "export/blocked")
    await steps.stop(step, "export/blocked", "failed")
    await steps.stop(step, "export/blocked", "blocked", "personal_kept")
    step = await steps.submit("plain/retried")
    await steps.stop(step, "plain/retried", "blocked", "content_changed")
    await steps.write(await steps.submit("plain/retried", run="run-2"), "plain/retried", run="run-2")
    step = await steps.submit("plain/partial@1", *(f"plain/partial@key{n:02}" for n in range(13)))
    await steps.write(step, "plain/partial", "1")
    await steps.stop(step, "plain/partial", "failed")
    await steps.discard(await steps.submit("plain/staged"), "plain/staged")
    credential = await publish_automation_credential(steps.node, realms=("production", "preview/dry_run"))
    step = await steps.submit("export/dry", isolates=True, credential=credential.id.hex())
    await steps.discard(step, "export/dry", "dry_run")
    for status in ("failed", "discarded"):
        await steps.stop(await steps.submit(f"plain/{status}"), f"plain/{status}", status)
    await steps.stop(await steps.submit("plain/silent"), "plain/silent", "blocked", by_node=False)
    await steps.write(
        await steps.submit("plain/adopted", orchestrator="comity", step="adopt"), "plain/adopted"
    )


async def create_status_report(directory: Path) -> tuple[InProcessNode, Path]:
    """Run the steps, and return the stopped node and its Article 30 report."""
    services = []
    initialize = CoalitionService.__init__

    def capture_service(service: CoalitionService, *args: Any) -> None:
        initialize(service, *args)
        services.append(service)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CoalitionService, "__init__", capture_service)
        async with run_solo_node(directory, policy=POLICY) as node:
            await _run_steps(StepRunner(node, services[0]))
            await run_cli(node, "audit", "--template", "gdpr-30", "--out", directory / "statuses")
            await node.shut_down()
    return node, directory / "statuses"


def write_report_without_stops(node: InProcessNode, folder: Path, *options: object) -> Path:
    """Write the report of a modified program that leaves stops out of its rows and bundles, and conceals that."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("comity.node.audit.row_sources.read_stop", lambda *_: None)
        patch.setattr("comity.node.audit.missing_rows.parse_stop", lambda _: None)
        run_comity("audit", "--home", node.home.path, "--out", folder, *options)
    return folder


VENDOR_NAME = "=<b>RxCo</b> Inc."
VENDOR_LOCATION = "sftp://plan@private-host.example/inbound/"


def record_export(member: StudyMember, asset: str, destination: str = DESTINATION) -> DeliveryRequest:
    """Record a version as `comity export` does, and return the request that confirms its delivery."""
    route = ExportRoute("/data/customers.csv", destination)
    step = member.step(asset, orchestrator=EXPORT_ORCHESTRATOR, route=route)
    version = member.record_outputs(step)[asset].actuation
    settle()
    return DeliveryRequest(version, destination, sha256(b"rows").hex(), len(b"rows"))


def deliver_encrypted_zip(member: StudyMember) -> None:
    """Record a delivery whose details have version 2."""
    key = KeyDetails("AB" * 20, 0, ["CD" * 8])
    route = ExportRoute(
        "/data/customers.csv", "s3://outbound/all.zip.pgp", name_in_zip='="Müller".csv', key=key
    )
    step = member.step("exports/packed", orchestrator=EXPORT_ORCHESTRATOR, route=route)
    version = member.record_outputs(step)["exports/packed"].actuation
    member.bridge.confirm_delivery(DeliveryRequest(version, route.destination, sha256(b"pgp").hex(), 3))
    settle()


def run_exports(harness: StudyHarness) -> tuple[StudyMember, StudyMember]:
    """Create two members. The first delivers an export, leaves one unconfirmed, and writes two other assets."""
    north = harness.member(NORTH)
    institute = harness.member(INSTITUTE)
    harness.create_coalition("study", [north, institute], EXPORT_POLICY)
    north.bridge.confirm_delivery(record_export(north, "exports/sent"))
    record_export(north, "exports/unconfirmed")
    north.materialize("lists/optouts", orchestrator="comity-export-list")
    north.materialize("exports/pipeline")
    settle()
    return north, institute


def publish_vendor(member: StudyMember, name: str = VENDOR_NAME) -> None:
    """Publish the recipient `rxco`, which gets three exports at `VENDOR_LOCATION`."""
    files = [
        Feed(f"exports/rx_{end}", "/data/customers.csv", f"{end}.csv") for end in ("sent", "lost", "failed")
    ]
    entry = RecipientEntry("rxco", name, "study", VENDOR_LOCATION, files, contact="ann@rxco.example")
    publish_recipients(member.reader(), RecipientsRequest([entry]))


def start_upload(member: StudyMember, asset: str, destination: str) -> DeliveryRequest:
    """Record a version and pass its last check, and return the request that confirms its delivery."""
    request = record_export(member, asset, destination)
    member.bridge.check_sendable(SendCheckRequest(request.version, run="run"))
    return request


def fail_upload(
    member: StudyMember, asset: str, request: DeliveryRequest, *, may_have_arrived: bool = False
) -> None:
    failure = AttemptFailureRequest(
        asset,
        "run",
        request.destination,
        "upload_failed",
        version=request.version,
        may_have_arrived=may_have_arrived,
    )
    report_attempt_failure(member.bridge, failure)


def run_recipient_exports(member: StudyMember) -> None:
    """Publish a recipient, and give it a delivered, an unconfirmed, and a failed upload."""
    publish_vendor(member)
    member.bridge.confirm_delivery(start_upload(member, "exports/rx_sent", f"{VENDOR_LOCATION}sent.csv"))
    lost = start_upload(member, "exports/rx_lost", f"{VENDOR_LOCATION}lost.csv")
    fail_upload(member, "exports/rx_lost", lost, may_have_arrived=True)
    fail_upload(
        member, "exports/rx_failed", start_upload(member, "exports/rx_failed", f"{VENDOR_LOCATION}failed.csv")
    )
    settle()


def write_report_without_starts(member: StudyMember, folder: Path) -> Path:
    """Write the report of a modified program that leaves out the rows of unconfirmed uploads."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("comity.node.audit.row_sources._has_ended", lambda *_: True)
        member.comity("audit", "--out", folder)
    return folder


def write_report_without_deliveries(member: StudyMember, folder: Path) -> Path:
    """Write the report of a modified program that leaves deliveries out of its rows and bundles, and conceals that."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("comity.node.audit.row_sources.DELIVERY_FORMAT", 99)
        patch.setattr("comity.node.audit.row_sources.is_delivery_observation", lambda *_: False)
        member.comity("audit", "--out", folder)
    return folder

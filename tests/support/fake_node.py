"""A fake node with scripted decisions, for testing steps without a real node or any cryptography.

The fake serves the local API as HTTP over a Unix socket, as a real node does. It records every call. It also keeps a
ledger of materialized versions, so that it admits a read only if the digest matches the recorded one.
"""

from __future__ import annotations

import base64
import http.server
import json
import socket
import socketserver
import tempfile
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from comity import __version__
from comity.node.client.adoption_schemas import (
    AdoptionPlan,
    AdoptionPlanRequest,
    InspectionsRequest,
    InspectionsResponse,
    LatestRecord,
    LatestRecordsRequest,
    LatestRecordsResponse,
)
from comity.node.client.column_schemas import ComparedColumns
from comity.node.client.command_schemas import ExplainResponse, PartnerAsset
from comity.node.client.governance_schemas import ReleaseRequest, ReleaseResponse
from comity.node.client.launch_schemas import (
    AbandonRunRequest,
    AbandonRunResponse,
    HeldRunStatus,
    LaunchRequest,
    LaunchResponse,
    RunStatusRequest,
)
from comity.node.client.node_version import VERSION_HEADER
from comity.node.client.problems import ErrorResponse
from comity.node.client.relation_schemas import RelationsResponse
from comity.node.client.step_schemas import (
    CheckRequest,
    CheckResponse,
    CodedReason,
    DiscardRequest,
    DiscardResponse,
    GovernanceSummary,
    MaterializationRequest,
    MaterializationResponse,
    PermittedOutput,
    PublicationRequest,
    ReadRequest,
    ReadResponse,
    RefusalRequest,
    RefusalResponse,
    StartRequest,
    StartResponse,
    StepRequest,
    StepResponse,
    TableReadResponse,
)
from comity.node.intents.runs.launches import build_step_request

MEMBER = "clinic-north.example"
TOKEN = "bridge-token-of-the-fake"

DecisionFunction = Callable[[StepRequest], StepResponse]


class ScriptedApiError(Exception):
    """An exception that makes the fake node respond with an HTTP error status and a problem body."""

    def __init__(self, status: int, code: str, message: str = "scripted", hint: str = "") -> None:
        super().__init__(code)
        self.status = status
        self.problem = ErrorResponse(code=code, message=message, hint=hint)


def decide_ungoverned(request: StepRequest) -> StepResponse:
    return StepResponse(intent="", outcome="ungoverned")


def decide_execute(request: StepRequest) -> StepResponse:
    """Return a decision that permits everything that the step requested."""
    return StepResponse(
        intent=compute_fake_intent_id(request),
        outcome="execute",
        records_unbound=True,
        outputs=[
            PermittedOutput(
                asset=f"{MEMBER}/{output.asset}",
                partition=output.partition,
                mode="execute",
                columns=list(output.columns or []),
                all_columns=True,
            )
            for output in request.outputs
        ],
        permit="9e" * 32,
        expires=2_000_000_000,
    )


def make_restrict_decider(columns: list[str], *obligations: CodedReason) -> DecisionFunction:
    """Return a decision function that restricts every output to `columns` and imposes `obligations`."""

    def decide(request: StepRequest) -> StepResponse:
        response = decide_execute(request)
        outputs = [
            replace(
                output, mode="restrict", columns=columns, all_columns=False, obligations=list(obligations)
            )
            for output in response.outputs
        ]
        return replace(response, outcome="restrict", outputs=outputs)

    return decide


def decide_refuse(request: StepRequest) -> StepResponse:
    return StepResponse(
        intent=compute_fake_intent_id(request),
        outcome="refuse",
        causes=[
            CodedReason("purpose_not_allowed", {"purpose": "marketing"}, "p1", "the purpose is not allowed")
        ],
        votes={"clinic-south.example": "refuse", "board.example": "silent"},
    )


def decide_defer(request: StepRequest) -> StepResponse:
    return StepResponse(
        intent=compute_fake_intent_id(request),
        outcome="defer",
        needs=[CodedReason("approval", {"class": "health/dpo"}, "p2", "an approval by health/dpo")],
        votes={"clinic-south.example": "defer"},
    )


def compute_fake_intent_id(request: StepRequest) -> str:
    """Return a fake intent ID, which is the step's name in hex so that test failures are easy to trace."""
    return request.step.encode().hex().ljust(64, "0")[:64]


@dataclass
class FakeNode:
    """A fake node with its own node directory, which responds to requests inside the `serve` context.

    `decisions` maps a step's name to a decision function that is used every time, or to a list of functions that are
    used in order, with the last one repeating.
    """

    home: Path
    decisions: dict[str, DecisionFunction | list[DecisionFunction]] = field(default_factory=dict)
    default_decision: DecisionFunction = decide_ungoverned
    starts: list[Callable[[StartRequest], StartResponse]] = field(default_factory=list)
    published: list[PartnerAsset] = field(default_factory=list)
    calls: list[tuple[str, Any]] = field(default_factory=list)
    ledger: dict[tuple[str, str], tuple[str, str]] = field(default_factory=dict)
    on_read: Callable[[ReadRequest], None] | None = None
    """A hook that is called while the node verifies a read."""
    on_check: Callable[[CheckRequest], None] | None = None
    """A hook that is called while the node records the result of a check."""
    releases: Callable[[ReleaseRequest], ReleaseResponse] = lambda _: ReleaseResponse(allowed=True)
    """Decides whether partners may receive a copy."""
    version: str = __version__
    """The version that responses state. If it is empty, they state none, like those of 0.8.0."""
    raw: bytes | None = None
    """If set, the body that is returned for every request instead of a valid response."""
    status: int = 200
    runs: dict[str, dict[str, StepRequest]] = field(default_factory=dict)
    """The steps of each run that was submitted for a decision before launch, by run ID and step name."""
    held_run_ids: list[str] = field(default_factory=list)
    """The run IDs that the node reports as held."""
    already_held_run_id: str = ""
    """The ID of the run that the node reports as already held for the same work as a recurring run."""
    run_statuses: dict[str, Any] = field(default_factory=dict)
    """Run statuses, by run ID, that override the status derived from the run's steps."""
    _step_requests: dict[str, StepRequest] = field(default_factory=dict)

    @property
    def socket(self) -> Path:
        return self.home / "node.sock"

    def list_requests[F](self, path: str, request_type: type[F]) -> list[F]:
        """List the request bodies of type `request_type` that were sent to `path`."""
        return [
            request for where, request in self.calls if where == path and isinstance(request, request_type)
        ]

    @property
    def steps(self) -> list[StepRequest]:
        return self.list_requests("/v1/steps", StepRequest)

    @property
    def launches(self) -> list[LaunchRequest]:
        return self.list_requests("/v1/launches", LaunchRequest)

    @property
    def ended_runs(self) -> list[str]:
        """The IDs of the runs that were reported to the node as ended."""
        return [request.run for request in self.list_requests("/v1/launches/ended", AbandonRunRequest)]

    @property
    def materializations(self) -> list[MaterializationRequest]:
        return self.list_requests("/v1/actuations", MaterializationRequest)

    @property
    def discards(self) -> list[DiscardRequest]:
        return self.list_requests("/v1/discards", DiscardRequest)

    @property
    def checks(self) -> list[CheckRequest]:
        return self.list_requests("/v1/checks", CheckRequest)

    @property
    def reads(self) -> list[ReadRequest]:
        return self.list_requests("/v1/reads", ReadRequest)

    def set_governed_patterns(self, *patterns: str) -> None:
        """Write the file that lists the asset patterns governed by signed policy, as a real node does at startup."""
        path = self.home / "governed.json"
        path.write_text(json.dumps({"member": MEMBER, "patterns": list(patterns)}), encoding="utf-8")

    def set_audit_mode_patterns(self, *patterns: str) -> None:
        """Put the assets that match `patterns` in audit mode, as `comity audit-mode` does."""
        (self.home / "observed.json").write_text(json.dumps(patterns), encoding="utf-8")

    @contextmanager
    def serve(self) -> Generator[FakeNode]:
        """Serve the local API on the node's Unix socket until the context exits."""
        server = _Server(str(self.socket), _Handler)
        server.node = self
        thread = threading.Thread(target=server.serve_forever, daemon=True)
        thread.start()
        try:
            yield self
        finally:
            # Wake the server, which otherwise checks for shutdown only twice a second.
            server.socket.shutdown(socket.SHUT_RDWR)
            server.shutdown()
            thread.join()
            server.server_close()
            self.socket.unlink()

    def handle_request(self, method: str, path: str, body: bytes) -> object:
        path, _, query = path.partition("?")
        if method == "GET" and path.endswith("/columns"):
            return ComparedColumns()
        if method == "GET" and path.endswith("/files"):
            raise ScriptedApiError(404, "not_found", "no partner shares a file")
        if method == "GET" and path.startswith("/v1/steps/"):
            self.calls.append((f"/v1/steps/:{query}", None))
            return self._decide(self._step_requests[path.removeprefix("/v1/steps/")])
        if method == "GET" and path == "/v1/out-of-date":
            return []
        if path == "/v1/relations":
            return RelationsResponse()
        if path == "/v1/table-reads":
            return TableReadResponse([])
        if method == "GET" and path == "/v1/launches/held":
            return self.held_run_ids
        if method == "GET" and path.partition("?")[0] == "/v1/partner-assets":
            self.calls.append((path.partition("?")[0], None))
            return self.published
        routes: dict[str, tuple[type, Callable[[Any], object]]] = {
            "/v1/steps": (StepRequest, self._step),
            "/v1/explanations": (StepRequest, self._explain),
            "/v1/launches": (LaunchRequest, self._launch),
            "/v1/launches/standings": (RunStatusRequest, self._list_run_statuses),
            "/v1/launches/ended": (AbandonRunRequest, self._handle_ended_run),
            "/v1/starts": (StartRequest, self._start),
            "/v1/actuations": (MaterializationRequest, self._record_materialization),
            "/v1/discards": (DiscardRequest, self._discard),
            "/v1/publications": (PublicationRequest, self._publish),
            "/v1/refusals": (RefusalRequest, lambda _: RefusalResponse(0)),
            "/v1/releases": (ReleaseRequest, self.releases),
            "/v1/checks": (CheckRequest, self._check),
            "/v1/reads": (ReadRequest, self._read),
            "/v1/latest-records": (
                LatestRecordsRequest,
                lambda request: LatestRecordsResponse(
                    [LatestRecord() for _ in request.partitions], "production"
                ),
            ),
            "/v1/adoption-plans": (
                AdoptionPlanRequest,
                lambda request: [AdoptionPlan("adopt") for _ in request.candidates],
            ),
            "/v1/inspections": (InspectionsRequest, lambda _: InspectionsResponse()),
        }
        if path not in routes or method != "POST":
            raise ScriptedApiError(404, "not_found")
        kind, handler = routes[path]
        request: Any = msgspec.json.decode(body, type=kind)
        self.calls.append((path, request))
        return handler(request)

    def _decide(self, request: StepRequest) -> StepResponse:
        script = self.decisions.get(request.step, self.default_decision)
        if isinstance(script, list):
            script = script.pop(0) if len(script) > 1 else script[0]
        return script(request)

    def _step(self, request: StepRequest) -> StepResponse:
        response = self._decide(request)
        self._step_requests[response.intent] = request
        return response

    def _launch(self, request: LaunchRequest) -> LaunchResponse:
        immediate_steps = [build_step_request(request, unit) for unit in request.steps]
        self.runs.setdefault(request.run, {}).update(
            {step_request.step: step_request for step_request in immediate_steps}
        )
        later_steps = [self._explain(build_step_request(request, unit)) for unit in request.later]
        held_run_id = (
            self.already_held_run_id if request.recurring and request.run != self.already_held_run_id else ""
        )
        return LaunchResponse(
            [self._step(step_request) for step_request in immediate_steps], later_steps, held_run_id
        )

    def _handle_ended_run(self, request: AbandonRunRequest) -> AbandonRunResponse:
        if request.run in self.held_run_ids:
            self.held_run_ids.remove(request.run)
        return AbandonRunResponse([])

    def _list_run_statuses(self, request: RunStatusRequest) -> list[HeldRunStatus]:
        statuses: list[HeldRunStatus] = []
        for run in request.runs:
            steps = {
                name: self._decide(step_request) for name, step_request in self.runs.get(run, {}).items()
            }
            is_waiting = any(step_response.outcome in ("defer", "held") for step_response in steps.values())
            status: Any = "waits" if is_waiting else "decided" if steps else "unknown"
            statuses.append(HeldRunStatus(run, self.run_statuses.get(run, status), steps))
        return statuses

    def _explain(self, request: StepRequest) -> ExplainResponse:
        response = self._decide(request)
        return ExplainResponse(outcome=response.outcome, causes=response.causes, needs=response.needs)

    def _start(self, request: StartRequest) -> StartResponse:
        if self.starts:
            return self.starts.pop(0)(request)
        return StartResponse("57" * 32, 1, also=[StartResponse("57" * 32, 1) for _ in request.also])

    def _publish(self, request: PublicationRequest) -> GovernanceSummary:
        return GovernanceSummary(1, "production", [MEMBER], "care", 0, data_classes=["health"])

    def _record_materialization(self, request: MaterializationRequest) -> MaterializationResponse:
        record_id = f"{len(self.ledger):064x}"
        self.ledger[request.asset, request.partition] = (request.digest, record_id)
        sidecar = json.dumps({"asset": request.asset, "digest": request.digest, "actuation": record_id})
        return MaterializationResponse(record_id, base64.b64encode(sidecar.encode()).decode())

    def _discard(self, request: DiscardRequest) -> DiscardResponse:
        return DiscardResponse("5a" * 32, "fa" * 32)

    def _check(self, request: CheckRequest) -> CheckResponse:
        if self.on_check is not None:
            self.on_check(request)
        return CheckResponse("0b" * 32, counts=True)

    def _read(self, request: ReadRequest) -> ReadResponse:
        if self.on_read is not None:
            self.on_read(request)
        asset = (
            request.asset
            if request.asset.count("/") and "." in request.asset.split("/")[0]
            else f"{MEMBER}/{request.asset}"
        )
        digest, record_id = self.ledger.get((asset, request.partition), ("", ""))
        if not request.sidecar and asset != request.asset and digest == request.digest:
            # The node recognizes its own assets without a sidecar, and returns a sidecar to store next to the file.
            sidecar = json.dumps({"asset": asset, "digest": digest, "actuation": record_id})
            encoded = base64.b64encode(sidecar.encode()).decode()
            return ReadResponse(admitted=True, actuation=record_id, sidecar=encoded)
        if not request.sidecar:
            cause = CodedReason("lineage_missing", message="nothing vouches for it")
            if digest and asset != request.asset:
                cause = CodedReason("content_changed", {"asset": asset}, message="the bytes were changed")
            return ReadResponse(admitted=False, causes=[cause])
        sidecar_fields = json.loads(base64.b64decode(request.sidecar))
        if digest != request.digest or sidecar_fields["digest"] != request.digest:
            cause = CodedReason(
                "digest_differs", {"asset": asset}, message="the bytes are not those that were made"
            )
            return ReadResponse(admitted=False, causes=[cause])
        return ReadResponse(admitted=True, actuation=record_id)


class _Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True
    node: FakeNode


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def address_string(self) -> str:
        return "unix"

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Suppress request logging."""

    def do_GET(self) -> None:
        self._serve("GET")

    def do_POST(self) -> None:
        self._serve("POST")

    def _serve(self, method: str) -> None:
        server = self.server
        assert isinstance(server, _Server)
        node = server.node
        body = self.rfile.read(int(self.headers.get("Content-Length", "0")))
        status = node.status
        data = node.raw
        if data is None:
            try:
                if self.headers.get("Authorization") != f"Bearer {TOKEN}":
                    raise ScriptedApiError(401, "token_wrong", "the token is unknown")
                data = msgspec.json.encode(node.handle_request(method, self.path, body))
            except ScriptedApiError as refusal:
                status, data = refusal.status, msgspec.json.encode(refusal.problem)
            except msgspec.DecodeError as exc:
                problem = ErrorResponse(code="form_invalid", message=str(exc))
                status, data = 422, msgspec.json.encode(problem)
        self.send_response(status)
        if node.version:
            self.send_header(VERSION_HEADER, node.version)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


@contextmanager
def create_fake_node_directory() -> Generator[Path]:
    """Yield a temporary node directory with API tokens, at a path that is short enough for a Unix socket."""
    with tempfile.TemporaryDirectory(prefix="node-") as folder:
        home = Path(folder)
        (home / "tokens").mkdir()
        for role in ("bridge", "operator", "reader"):
            (home / "tokens" / role).write_text(f"{TOKEN}\n", encoding="ascii")
        yield home

"""Defines `NodeClient`, which steps, commands, and scripts use to call a node's local API.

The client reads its token from a file and sends JSON over HTTP/1.1 on the node's Unix socket, with timeouts. Each
request uses its own connection, so threads and forked processes share no state.

The client depends only on the standard library, msgspec, and `comity.protocol`, so it works without any extras. Types
that steps don't need are imported inside the methods that use them, because every step may be a new process that pays
the import cost.
"""

from __future__ import annotations

import base64
import copy
import http.client
import os
import shlex
import time
import urllib.parse
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

import msgspec

from comity.libraries.os_utils.process_lock import format_stop_instructions
from comity.node.client.coalition_choice import COALITION_HEADER
from comity.node.client.connections import (
    NODE_VARIABLE,
    OTHER_USER_HINT,
    WORKER_ENVIRONMENT_HINT,
    WORKER_TIMEOUT_S,
    NodeAddress,
    TlsAddress,
    UnixAddress,
    WorkerAccess,
)
from comity.node.client.local_node import LocalNode, find_local_node_by_directory
from comity.node.client.node_errors import (
    HINTS,
    BrokenResponseError,
    ExpiredTokenError,
    InvalidRequestError,
    InvalidResponseError,
    InvalidTokenError,
    NodeNotRunningError,
    NotFoundError,
    NotPermittedError,
    parse_error_response,
)
from comity.node.client.node_version import VERSION_HEADER, require_current_node
from comity.node.client.platform_tokens import FILE_PREFIX, is_awaiting_renewal, resolve_token
from comity.protocol.errors import ConfigError
from comity.protocol.limits import BUNDLE_BYTES_MAX, INT_MAX

if TYPE_CHECKING:
    from comity.libraries.sql_tracing.dbt_declaration_schemas import DbtDeclarationsRequest
    from comity.node.client.bundle_schemas import VersionBundle
    from comity.node.client.code_schemas import AssetCodeDetails, CodeRequest, CodeStatement
    from comity.node.client.column_schemas import (
        ColumnClassesRequest,
        ColumnClassesResponse,
        ComparedColumns,
        ContactColumns,
    )
    from comity.node.client.command_schemas import (
        ExplainResponse,
        PartnerAsset,
        VerificationRequest,
        VerificationResponse,
        WithdrawalRequest,
        WithdrawalResponse,
    )
    from comity.node.client.delivery_schemas import (
        DeliveryRequest,
        DeliveryResponse,
        ListRefreshRequest,
        ListRefreshResponse,
        SendCheckRequest,
        SendCheckResponse,
    )
    from comity.node.client.expiry_schemas import ExpiringItem
    from comity.node.client.explanation_responses import DecisionTraces, WhyResponse
    from comity.node.client.export_responses import ExportsResponse
    from comity.node.client.export_schemas import DirectWriteRequest, DirectWriteResponse, ReturnedColumns
    from comity.node.client.governance_responses import (
        AuditModeReport,
        Coalition,
        CredentialEntry,
        DepartureImpact,
        EpochProposal,
        InvitationResponse,
        OwnerPolicyEntry,
        RecordDetails,
        RecordMatch,
        ReleaseEntry,
        RevocationEntry,
        SubmitRecordResponse,
        TransitionEntry,
        WebUiLink,
    )
    from comity.node.client.governance_schemas import (
        DecisionTrialRequest,
        DecisionTrialResponse,
        DeletionRequest,
        DeletionResponse,
        DraftPolicies,
        GovernedAssetsResponse,
        InvitationRequest,
        OutOfDateVersion,
        ProposalRequest,
        ProposalWithdrawalRequest,
        ReleaseRequest,
        ReleaseResponse,
        RetainedVersions,
    )
    from comity.node.client.key_transport import KeysRequest, KeysResponse, SealedVersions
    from comity.node.client.launch_schemas import (
        AbandonRunRequest,
        AbandonRunResponse,
        HeldRunStatus,
        LaunchRequest,
        LaunchResponse,
        RunStatusRequest,
    )
    from comity.node.client.lease_schemas import LeaseEndRequest, LeaseRequest, LeaseResponse
    from comity.node.client.list_filters import ListFilter, ListPage
    from comity.node.client.relation_schemas import RelationsRequest, RelationsResponse
    from comity.node.client.responses import (
        DecisionDetails,
        DecisionSummary,
        IntentDetails,
        IntentSummary,
        NodeStatus,
        WaitingIntent,
    )
    from comity.node.client.result_preview_schemas import ResultDetails, ResultPreviewSection
    from comity.node.client.source_schemas import SourceLookupRequest, SourceLookupResponse
    from comity.node.client.step_schemas import (
        CheckRequest,
        CheckResponse,
        DiscardRequest,
        DiscardResponse,
        FailureRequest,
        FailureResponse,
        GovernanceSummary,
        MaterializationRequest,
        MaterializationResponse,
        PublicationRequest,
        ReadRequest,
        ReadResponse,
        RefusalRequest,
        RefusalResponse,
        StartRequest,
        StartResponse,
        StepRequest,
        StepResponse,
        TableReadRequest,
        TableReadResponse,
    )
    from comity.node.client.stored_data_responses import StoredDataStatus
    from comity.node.client.version_responses import (
        AssetUses,
        DerivedAssetsResponse,
        Lineage,
        PartitionList,
        VersionReports,
        WithheldPage,
    )

Role: TypeAlias = Literal["bridge", "operator", "reader"]
ListName: TypeAlias = Literal[
    "credentials", "decisions", "intents", "releases", "revocations", "transitions", "waiting"
]
"""The names of the API's paginated lists."""

KEYS_WAIT_S: Final = 300.0
"""The additional time allowed for a key request. The node contacts the writers of a step's inputs one at a time, and
waits 20 seconds for each.
"""
RESPONSE_BYTES_MAX: Final = 16 * 1_048_576
"""The maximum size of a response. The largest response is a page of decisions with their evaluation traces."""
TOKEN_BYTES_MAX: Final = 4_096
WAIT_S_MAX: Final = 600.0
"""The longest time for which the node keeps a request open (see `StepRequest.wait_s`)."""
TIMEOUT_S: Final = 30.0
"""The timeout for a request, excluding any wait that the caller specifies."""

REPEATS_HEADER: Final = "Comity-Repeats"
"""The HTTP header that marks a request as a retry. Its value is the number of seconds since the original request was
sent. If the node has already written a record for the original request, it responds with that record.
"""
_SOCKET_NAME: Final = "node.sock"
_TOKENS_NAME: Final = "tokens"
_SETTINGS_NAME: Final = "node.toml"
_CHUNK_BYTES: Final = 65_536


class NodeClient:
    """A synchronous, thread-safe client for one node. Its token determines its role.

    ```python
    client = NodeClient.from_directory(Path.home() / ".comity", role="reader")
    for intent in client.list_intents():
        print(intent["step"], intent["standing"])
    ```

    Every method raises a `NodeError` on failure. The subclass indicates whether the problem is the connection, the
    token, the request, or a decision.
    """

    def __init__(self, socket_path: Path | str, token: str, timeout_s: float = TIMEOUT_S) -> None:
        is_valid = token.startswith(FILE_PREFIX) or (token.isascii() and " " not in token)
        if not token or not token.isprintable() or not is_valid:
            raise ConfigError(
                "A node token must be printable ASCII with no spaces. Copy it from the token file in the"
                " node directory."
            )
        self.socket_path = Path(socket_path)
        """The path of the node's Unix socket, or an empty path for a worker's client."""
        self.timeout_s = timeout_s
        self._address: NodeAddress = UnixAddress(self.socket_path)
        self._token = token
        self._token_file: Path | None = None
        self._local_node: LocalNode | None = None
        self._coalition = ""

    @classmethod
    def from_directory(
        cls, home: Path | str, role: Role = "bridge", timeout_s: float = TIMEOUT_S
    ) -> NodeClient:
        """Create a client for the node in the node directory `home`.

        Raises:
            ConfigError: the node directory has no readable token for the role.
        """
        path = Path(home) / _TOKENS_NAME / role
        if role == "reader" and not path.exists() and path.with_name("operator").exists():
            # The operator role can also read, so a lost reader token doesn't block anyone before the node recreates it
            # at its next start.
            path = path.with_name("operator")
        if not path.parent.exists() and not (Path(home) / _SETTINGS_NAME).exists():
            remedy = (
                WORKER_ENVIRONMENT_HINT
                if os.environ.get(NODE_VARIABLE)
                else "Create one with `comity node init`."
            )
            raise ConfigError(f"There is no node directory at {home}. {remedy}")
        try:
            with path.open("rb") as file:
                data = file.read(TOKEN_BYTES_MAX + 1)
        except OSError as exc:
            stop_instructions = format_stop_instructions(Path(home) / _SOCKET_NAME)
            stop_first = f"stop the node ({stop_instructions}), then " if stop_instructions else ""
            remedy = (
                f"To create the token, {stop_first}start the node with `comity node start --home"
                f" {shlex.quote(str(home))}`."
            )
            hint = OTHER_USER_HINT if isinstance(exc, PermissionError) else remedy
            raise ConfigError(f"Cannot read the token file {path}: {exc.strerror}. {hint}") from exc
        try:
            token = data.decode("ascii").strip()
        except UnicodeDecodeError as exc:
            raise ConfigError(
                f"{path} does not contain a valid token, because it is not ASCII text."
            ) from exc
        if len(data) > TOKEN_BYTES_MAX:
            raise ConfigError(
                f"{path} does not contain a valid token, because it is larger than {TOKEN_BYTES_MAX} bytes."
            )
        if not token:
            raise ConfigError(
                f"{path} is empty. Delete it and run `comity node start` to create a new token."
            )
        try:
            client = cls(Path(home) / _SOCKET_NAME, token, timeout_s)
        except ConfigError as exc:
            raise ConfigError(f"{path}: {exc}") from exc
        client._token_file = path
        # Operator commands handle a stopped node themselves, so they don't restart a local node.
        client._local_node = find_local_node_by_directory(Path(home)) if role != "operator" else None
        return client

    @classmethod
    def from_worker_access(cls, access: WorkerAccess, timeout_s: float = WORKER_TIMEOUT_S) -> NodeClient:
        """Create a client that connects over TLS with a worker token. It can do whatever the `bridge` role can.

        Raises:
            ConfigError: the address, token, or certificate is invalid.
        """
        address = access.parse_address()
        client = cls(Path(), access.token, timeout_s)
        client._address = address
        return client

    def _copy_settings(self, client: NodeClient) -> None:
        """Initialize this client with another client's address, token, and coalition."""
        NodeClient.__init__(self, client.socket_path, client._token, client.timeout_s)
        self._address, self._coalition = client._address, client._coalition
        self._token_file, self._local_node = client._token_file, client._local_node

    def with_coalition(self, coalition: str) -> NodeClient:
        """Return a client scoped to one coalition, by name or ID. This never affects who decides on a step."""
        client = copy.copy(self)
        client._coalition = coalition  # noqa: SLF001  # an instance of this class
        return client

    @property
    def is_worker(self) -> bool:
        """Whether the client connects to the node over TLS with a worker token."""
        return isinstance(self._address, TlsAddress)

    def __repr__(self) -> str:
        return f"NodeClient({str(self._address)!r})"

    # Methods for the bridge role

    def submit_step(self, form: StepRequest) -> StepResponse:
        """Submit a step's intent, or reuse a matching one. Wait up to `form.wait_s` seconds for a decision."""
        from comity.node.client.step_schemas import StepResponse

        return self._post("/v1/steps", form, StepResponse, wait_s=form.wait_s)

    def get_step(self, intent: str, wait_s: float = 0.0) -> StepResponse:
        """Get an intent's status, waiting up to `wait_s` seconds until the step can proceed or has to stop."""
        from comity.node.client.step_schemas import StepResponse

        query = f"?wait_s={wait_s:g}" if wait_s else ""
        return self._get(f"/v1/steps/{_quote_url_part(intent)}{query}", StepResponse, wait_s=wait_s)

    def refresh_list(self, form: ListRefreshRequest) -> ListRefreshResponse:
        """Check whether a filter list's latest record has the given content. If so, the list counts as refreshed."""
        from comity.node.client.delivery_schemas import ListRefreshResponse

        return self._post("/v1/list-refreshes", form, ListRefreshResponse)

    def check_sendable(self, form: SendCheckRequest) -> SendCheckResponse:
        """Check whether an export's recorded version may be sent to its destination now."""
        from comity.node.client.delivery_schemas import SendCheckResponse

        return self._post("/v1/send-checks", form, SendCheckResponse)

    def confirm_delivery(self, form: DeliveryRequest) -> DeliveryResponse:
        """Report that an export's file was uploaded, so that the node signs the delivery. It is safe to retry."""
        from comity.node.client.delivery_schemas import DeliveryResponse

        return self._post("/v1/deliveries", form, DeliveryResponse)

    def request_lease(self, form: LeaseRequest) -> LeaseResponse:
        """Request or renew a lease on a step's assets or an export's destination, without waiting for it."""
        from comity.node.client.lease_schemas import LeaseResponse

        return self._post("/v1/leases", form, LeaseResponse)

    def release_lease(self, form: LeaseEndRequest) -> None:
        """Release a lease, or stop waiting for it."""
        self._post("/v1/leases/ended", form, type(form))

    def get_compared_columns(self, intent: str) -> ComparedColumns:
        """Get the classified columns of a permitted step's inputs."""
        from comity.node.client.column_schemas import ComparedColumns

        return self._get(f"/v1/steps/{_quote_url_part(intent)}/columns", ComparedColumns)

    def report_contact_columns(self, form: ContactColumns) -> ContactColumns:
        """Report which columns of an output in audit mode appear to contain personal data."""
        from comity.node.client.column_schemas import ContactColumns

        return self._post("/v1/contact-columns", form, ContactColumns)

    def report_returned_columns(self, form: ReturnedColumns) -> ReturnedColumns:
        """Report the columns that a step returned for an export."""
        from comity.node.client.export_schemas import ReturnedColumns

        return self._post("/v1/returned-columns", form, ReturnedColumns)

    def list_expiring_items(self) -> list[ExpiringItem]:
        """List your organization's certificates, credentials, and other expiring items that were not renewed."""
        from comity.node.client.expiry_schemas import ExpiringItem

        return self._get("/v1/endings", list[ExpiringItem])

    def list_exports(self) -> ExportsResponse:
        """List your organization's exports with their kept, masked, withheld, and undecided columns."""
        from comity.node.client.export_responses import ExportsResponse

        return self._get("/v1/exports", ExportsResponse)

    def list_enforced_exports(self) -> list[str]:
        """List the IDs of your organization's exports that have a record."""
        return self._get("/v1/enforced-exports", list[str])

    def get_stored_data_status(self) -> StoredDataStatus:
        """Summarize the inspection results, and the records that may no longer describe the stored data."""
        return self._request_json("/v1/stored-data")

    def verify_input(self, form: ReadRequest) -> ReadResponse:
        """Have the node verify an input's bytes before you deserialize them."""
        from comity.node.client.step_schemas import ReadResponse

        return self._post("/v1/reads", form, ReadResponse)

    def find_column_classes(self, form: ColumnClassesRequest) -> ColumnClassesResponse:
        """Look up the classes of an asset's columns in the active policies and in its latest records."""
        from comity.node.client.column_schemas import ColumnClassesResponse

        return self._post("/v1/column-classes", form, ColumnClassesResponse)

    def check_direct_write(self, request: DirectWriteRequest) -> DirectWriteResponse:
        """Look up the personal data that an asset without its own policy entry could write or upload directly."""
        from comity.node.client.export_schemas import DirectWriteResponse

        return self._post("/v1/direct-writes", request, DirectWriteResponse)

    def find_relations(self, form: RelationsRequest) -> RelationsResponse:
        """Look up where dbt models were built, and how those relations were protected."""
        from comity.node.client.relation_schemas import RelationsResponse

        return self._post("/v1/relations", form, RelationsResponse)

    def check_dbt_declarations(self, request: DbtDeclarationsRequest) -> list[str]:
        """Return warnings about the dbt class declarations and policy entries that have no effect."""
        return self._post("/v1/dbt-declarations", request, list[str])

    def list_unknown_records(self, records: list[str]) -> list[str]:
        """Return the IDs in `records` that the node doesn't store, for example because it was restored."""
        from comity.node.client.step_schemas import UnknownRecordsRequest

        return self._post("/v1/unknown-records", UnknownRecordsRequest(records), list[str])

    def submit_launch(self, form: LaunchRequest) -> LaunchResponse:
        """Request decisions on a run's steps before launching it, waiting up to `form.wait_s` seconds."""
        from comity.node.client.launch_schemas import LaunchResponse

        return self._post("/v1/launches", form, LaunchResponse, wait_s=form.wait_s)

    def get_run_statuses(self, form: RunStatusRequest) -> list[HeldRunStatus]:
        """Get the status of held runs."""
        from comity.node.client.launch_schemas import HeldRunStatus

        return self._post("/v1/launches/standings", form, list[HeldRunStatus])

    def list_held_runs(self) -> list[str]:
        """List the runs that the node is tracking as held, up to `RUNS_PER_REQUEST_MAX`."""
        return self._get("/v1/launches/held", list[str])

    def abandon_run(self, form: AbandonRunRequest) -> AbandonRunResponse:
        """Tell the node that a held run will not continue. Return the intents that were withdrawn with it."""
        from comity.node.client.launch_schemas import AbandonRunResponse

        return self._post("/v1/launches/ended", form, AbandonRunResponse)

    def start_output(self, form: StartRequest) -> StartResponse:
        """Start work on an output. Raise `NotPermittedError` if the permit no longer allows it."""
        from comity.node.client.step_schemas import StartResponse

        return self._post("/v1/starts", form, StartResponse)

    def record_materialization(self, form: MaterializationRequest) -> MaterializationResponse:
        """Record a materialized output. The response contains the sidecar to store next to it."""
        from comity.node.client.step_schemas import MaterializationResponse

        return self._post("/v1/actuations", form, MaterializationResponse)

    def record_discard(self, form: DiscardRequest) -> DiscardResponse:
        """Record that a staged result was discarded, and why."""
        from comity.node.client.step_schemas import DiscardResponse

        return self._post("/v1/discards", form, DiscardResponse)

    def record_check(self, form: CheckRequest) -> CheckResponse:
        """Record the result of a check on a version."""
        from comity.node.client.step_schemas import CheckResponse

        return self._post("/v1/checks", form, CheckResponse)

    def record_publication(self, form: PublicationRequest) -> GovernanceSummary:
        """Record that a version is being copied to partners, and return its governance state."""
        from comity.node.client.step_schemas import GovernanceSummary

        return self._post("/v1/publications", form, GovernanceSummary)

    def report_refusal(self, form: RefusalRequest) -> RefusalResponse:
        """Report why the pipeline integration refused a step without a vote, so that `comity why` can show it."""
        from comity.node.client.step_schemas import RefusalResponse

        return self._post("/v1/refusals", form, RefusalResponse)

    def report_predicted_refusal(self, form: RefusalRequest) -> RefusalResponse:
        """Report why a step in audit mode would refuse its own output, for `comity audit-mode report`."""
        from comity.node.client.step_schemas import RefusalResponse

        return self._post("/v1/predicted-refusals", form, RefusalResponse)

    def find_undeclared_assets(self, form: TableReadRequest) -> TableReadResponse:
        """Find the governed assets stored in a table that a step reads without declaring it."""
        from comity.node.client.step_schemas import TableReadResponse

        return self._post("/v1/table-reads", form, TableReadResponse)

    def find_recorded_sources(self, form: SourceLookupRequest) -> SourceLookupResponse:
        """Find the recorded assets that the source of an export may contain."""
        from comity.node.client.source_schemas import SourceLookupResponse

        return self._post("/v1/export-sources", form, SourceLookupResponse)

    def report_failure(self, form: FailureRequest) -> FailureResponse:
        """Report that a step failed without a result, for OpenLineage."""
        from comity.node.client.step_schemas import FailureResponse

        return self._post("/v1/failures", form, FailureResponse)

    def fetch_keys(self, form: KeysRequest) -> KeysResponse:
        """Get the keys for sealed inputs. The node requests them from the members that wrote the inputs."""
        from comity.node.client.key_transport import KeysResponse

        return self._post("/v1/keys", form, KeysResponse, KEYS_WAIT_S)

    def find_sealed_versions(self, versions: list[str]) -> SealedVersions:
        """Check which of the given versions from your organization must be sealed."""
        from comity.node.client.key_transport import SealedVersions

        return self._post("/v1/sealed-versions", SealedVersions(versions), SealedVersions)

    def check_release(self, form: ReleaseRequest) -> ReleaseResponse:
        """Check whether the policy allows a member to receive a copy of one of your organization's versions."""
        from comity.node.client.governance_schemas import ReleaseResponse

        return self._post("/v1/releases", form, ReleaseResponse)

    def list_retained_versions(self) -> list[RetainedVersions]:
        """List the versions that stores must retain for per-version approval, and those that are approved."""
        from comity.node.client.governance_schemas import RetainedVersions

        return self._get("/v1/kept-results", list[RetainedVersions])

    def list_out_of_date_versions(self, place: Literal["exchange", "store"]) -> list[OutOfDateVersion]:
        """List your organization's asset versions that are out of date because a person withdrew consent.

        Args:
            place: the storage from which you will delete the versions. With `"exchange"`, the list includes only
                versions that still have a copy to delete there.
        """
        from comity.node.client.governance_schemas import OutOfDateVersion

        versions: list[OutOfDateVersion] = []
        while page := self._get(
            f"/v1/out-of-date?place={place}&after={versions[-1].actuation if versions else ''}",
            list[OutOfDateVersion],
        ):
            versions += page
        return versions

    def record_deletion(self, form: DeletionRequest) -> DeletionResponse:
        """Have the node sign a record stating that a store has no files left for an out-of-date version."""
        from comity.node.client.governance_schemas import DeletionResponse

        return self._post("/v1/deletions", form, DeletionResponse)

    def explain(
        self, form: StepRequest, tier: int | None = None, *, in_audit_mode: bool = False
    ) -> ExplainResponse:
        """Predict the decision on a step without submitting it.

        `tier` is the trust tier to assume, from 0 to 3. If it is None, the node uses the tier of the request's context
        or, if there is none, the tier of a governed step. With `in_audit_mode`, the node assumes that all inputs exist,
        and that those in audit mode were materialized under their predicted permits.
        """
        from comity.node.client.command_schemas import ExplainResponse

        options = ([] if tier is None else [f"tier={tier}"]) + (
            ["in_audit_mode=true"] if in_audit_mode else []
        )
        query = f"?{'&'.join(options)}" if options else ""
        return self._post(f"/v1/explanations{query}", form, ExplainResponse)

    def get_governed_assets(self) -> GovernedAssetsResponse:
        """List the assets that are covered by a signed policy, and those that are in audit mode."""
        from comity.node.client.governance_schemas import GovernedAssetsResponse

        return self._get("/v1/governed-assets", GovernedAssetsResponse)

    def list_partner_assets(self, *, out_of_date: bool = False, complete: bool = False) -> list[PartnerAsset]:
        """List the assets that partners publish or share, as verified by this node.

        Args:
            out_of_date: include versions that are out of date because of a withdrawal.
            complete: include versions that no step can read for any other reason, each with its `problem`.
        """
        from comity.node.client.command_schemas import PartnerAsset

        options = {"out_of_date": out_of_date, "complete": complete}
        query = "&".join(f"{name}=true" for name, is_set in options.items() if is_set)
        return self._get(f"/v1/partner-assets?{query}".removesuffix("?"), list[PartnerAsset])

    # Methods for the reader role

    def get_status(self) -> NodeStatus:
        """Get the node's status, as shown by `comity node status`."""
        return self._request_json("/v1/status")

    def get_coalition(self) -> Coalition:
        """Get the coalition's members and policies, as shown by `comity coalition show`."""
        return self._request_json("/v1/coalition")

    def get_list_page(self, name: ListName, chosen: ListFilter) -> ListPage:
        """Get one filtered page of a list. For the next page, pass `ListPage.next` as `chosen.before`."""
        from comity.node.client.list_filters import NEXT_PAGE_HEADER, REMAINING_COUNT_HEADER, ListPage

        body, headers = self._send_with_local_restart("GET", f"/v1/{name}{chosen.to_query_string()}", None)
        return ListPage(
            _decode_untyped_json(body),
            headers.get(NEXT_PAGE_HEADER, ""),
            int(headers.get(REMAINING_COUNT_HEADER, "0")),
        )

    def list_credentials(self) -> list[CredentialEntry]:
        """Get the first page of credentials."""
        return self._request_json("/v1/credentials")

    def list_revocations(self) -> list[RevocationEntry]:
        """List revocations, newest first, each with the members that have acknowledged it."""
        return self._request_json("/v1/revocations")

    def list_intents(self) -> list[IntentSummary]:
        """Get the first page of intents."""
        return self._request_json("/v1/intents")

    def get_intent(self, intent: str) -> IntentDetails:
        """Get an intent by ID."""
        return self._request_json(f"/v1/intents/{_quote_url_part(intent)}")

    def get_code_details(self, form: CodeRequest, *, keep: bool = False) -> list[AssetCodeDetails]:
        """Get the authors and reviews of code. With `keep` (operators only), the node stores the file lists."""
        return self._request_json("/v1/code/files" if keep else "/v1/code", form)

    def list_code_statements(self) -> list[CodeStatement]:
        """List recent code authorship and review statements."""
        return self._request_json("/v1/code/statements")

    def list_decisions(self) -> list[DecisionSummary]:
        """Get the first page of decisions."""
        return self._request_json("/v1/decisions")

    def get_decision(self, decision: str) -> DecisionDetails:
        """Get a decision by ID."""
        return self._request_json(f"/v1/decisions/{_quote_url_part(decision)}")

    def get_evaluation_traces(self, named: str) -> DecisionTraces:
        """Re-evaluate the votes on a decision or intent, or a single vote, and return the evaluation traces."""
        return self._request_json(f"/v1/workings/{_quote_url_part(named)}")

    def list_waiting_intents(self) -> list[WaitingIntent]:
        """Get the first page of waiting intents."""
        return self._request_json("/v1/waiting")

    def get_lineage(
        self, asset: str, partition: str | None = None, chosen: ListFilter | None = None
    ) -> Lineage | PartitionList:
        """Get a version's lineage. If the asset has several partitions and none is specified, list them instead.

        Args:
            chosen: filters and paginates the versions, newest first.
        """
        queries = [_format_partition_query(partition), chosen.to_query_string() if chosen is not None else ""]
        query = "?" + "&".join(part[1:] for part in queries if part)
        return self._request_json(f"/v1/lineage/{_quote_url_part(asset, safe='/')}{query}")

    def export_bundle(self, target: str, partition: str | None = None, *, workloads: bool = False) -> bytes:
        """Export a bundle that anyone can verify offline. `workloads` adds workload records as extra targets."""
        path = f"/v1/bundles/{_quote_url_part(target, safe='/')}{_format_partition_query(partition)}"
        if workloads:
            path += f"{'?' if partition is None else '&'}workloads=true"
        return self._request_bytes("GET", path, None, bytes_max=BUNDLE_BYTES_MAX)

    def fetch_version_bundle(self, record_id: str) -> VersionBundle:
        """Get the bundle for one of your organization's versions. A worker's scope must cover the asset."""
        from comity.node.client.bundle_schemas import VersionBundle

        path = f"/v1/version-bundles/{_quote_url_part(record_id)}"
        # The response contains the bundle in base64.
        data = self._request_bytes("GET", path, None, bytes_max=2 * BUNDLE_BYTES_MAX)
        return _decode_response(data, VersionBundle)

    def get_explanation(self, name: str, column: str = "") -> WhyResponse:
        """Get the intents for a run, asset, column, or ID, each with its decision and the resulting work."""
        query = f"?column={_quote_url_part(column)}" if column else ""
        return self._request_json(f"/v1/why/{_quote_url_part(name, safe='/')}{query}")

    def list_asset_uses(self, asset: str, since: int = 0, before: int = INT_MAX) -> AssetUses:
        """List an asset's uses during a period, their purposes, and the copies that partners received."""
        return self._request_json(
            f"/v1/uses/{_quote_url_part(asset, safe='/')}?since={since}&before={before}"
        )

    def get_result_details(self, name: str) -> ResultDetails:
        """Get the details of a result awaiting approval, by version ID or, for the latest version, by asset."""
        return self._request_json(f"/v1/results/{_quote_url_part(name, safe='/')}")

    def preview_result(self, record: bytes) -> list[ResultPreviewSection]:
        """Preview a result's rows with a request that a person has just signed. Requires the operator token."""
        from comity.node.client.result_preview_schemas import ResultPreviewRequest, ResultPreviewSection

        return self._post(
            "/v1/looks",
            ResultPreviewRequest(base64.b64encode(record).decode()),
            list[ResultPreviewSection],
            WAIT_S_MAX,
        )

    def list_derived_assets(self, asset: str, since: int = 0, before: int = INT_MAX) -> DerivedAssetsResponse:
        """List the assets derived from an asset during a period, directly or indirectly."""
        return self._request_json(
            f"/v1/made-from/{_quote_url_part(asset, safe='/')}?since={since}&before={before}"
        )

    def get_audit_mode_report(self, pattern: str = "", since: int = 0) -> AuditModeReport:
        """Get the decisions that steps in audit mode would have received, filtered by asset and start time."""
        query = urllib.parse.urlencode({"pattern": pattern, "since": since})
        return self._request_json(f"/v1/observations?{query}")

    def explain_with_draft(
        self, draft: DraftPolicies, form: StepRequest, tier: int | None = None
    ) -> ExplainResponse:
        """Explain a step as if draft policies were active. `tier` is the same as in `explain`."""
        from comity.node.client.command_schemas import ExplainResponse
        from comity.node.client.governance_schemas import StepTrialRequest

        query = "" if tier is None else f"?tier={tier}"
        return self._post(
            f"/v1/policy-trials/explanations{query}", StepTrialRequest(draft, form), ExplainResponse
        )

    def reevaluate_decisions(self, form: DecisionTrialRequest) -> DecisionTrialResponse:
        """Get one page of the past decisions that would have been different under draft policies."""
        from comity.node.client.governance_schemas import DecisionTrialResponse

        return self._post("/v1/policy-trials/decisions", form, DecisionTrialResponse)

    def list_owner_policies(self) -> list[OwnerPolicyEntry]:
        """List the owner policies stored on the node."""
        return self._request_json("/v1/owner-policies")

    def list_transitions(self) -> list[TransitionEntry]:
        """Get the first page of transitions."""
        return self._request_json("/v1/transitions")

    def list_releases(self) -> list[ReleaseEntry]:
        """List approvals of copies for partners, and the copies that are awaiting approval."""
        return self._request_json("/v1/releases")

    def list_version_reports(self, name: str, partition: str | None = None) -> VersionReports:
        """List the positive and negative reports on a version. `name` is an asset or a materialization record ID."""
        return self._request_json(
            f"/v1/verifications/{_quote_url_part(name, safe='/')}{_format_partition_query(partition)}"
        )

    def find_records_by_prefix(self, beginning: str) -> list[RecordMatch]:
        """Find up to eight records by ID prefix."""
        return self._request_json(f"/v1/ids/{_quote_url_part(beginning)}")

    def get_record(self, record: str) -> RecordDetails:
        """Get a record by ID."""
        return self._request_json(f"/v1/records/{_quote_url_part(record)}")

    def create_web_ui_link(self) -> WebUiLink:
        """Create a single-use sign-in link for the web UI, with this client's role."""
        return self._request_json("/v1/page-links", {})

    # Methods for the operator role

    def publish_verification(self, form: VerificationRequest) -> VerificationResponse:
        """Publish a verification result for a version. The node signs it on behalf of your organization."""
        from comity.node.client.command_schemas import VerificationResponse

        return self._post("/v1/verifications", form, VerificationResponse)

    def withdraw_verification(self, form: WithdrawalRequest) -> WithdrawalResponse:
        """Withdraw a report that this node published about a version."""
        from comity.node.client.command_schemas import WithdrawalResponse

        return self._post("/v1/verifications/withdrawals", form, WithdrawalResponse)

    def withdraw_intent(self, form: WithdrawalRequest) -> WithdrawalResponse:
        """Withdraw one of this node's undecided intents."""
        from comity.node.client.command_schemas import WithdrawalResponse

        return self._post("/v1/intents/withdrawals", form, WithdrawalResponse)

    def list_withheld_rows(self, asset: str = "", skip: int = 0) -> WithheldPage:
        """Get one page of the rows that obligations removed from your organization's tables, with their values."""
        query = urllib.parse.urlencode({"asset": asset, "skip": skip})
        return self._request_json(f"/v1/withheld?{query}")

    def submit_record(self, record: bytes) -> SubmitRecordResponse:
        """Submit a signed record, such as an approval, credential, revocation, or policy."""
        body = {"record": base64.b64encode(record).decode("ascii")}
        return self._request_json("/v1/records", body)

    def get_departure_impact(self, member: str) -> DepartureImpact:
        """Return the effects that a member's departure would have on your organization."""
        return self._request_json(f"/v1/departures/{_quote_url_part(member)}")

    def list_proposals(self) -> list[EpochProposal]:
        """List the proposals for the next epoch and who has signed them."""
        return self._request_json("/v1/proposals")

    def propose_epoch(self, form: ProposalRequest) -> EpochProposal:
        """Propose the next epoch, or submit more signatures for it."""
        return self._request_json("/v1/proposals", form)

    def withdraw_proposal(self, form: ProposalWithdrawalRequest) -> EpochProposal:
        """Withdraw your organization's proposal, or decline another member's."""
        return self._request_json("/v1/proposals/withdrawals", form)

    def open_invitation(self, form: InvitationRequest) -> InvitationResponse:
        """Allow the holder of an invitation code to connect. Only `comity coalition invite` can use this."""
        return self._request_json("/v1/invitations", form)

    def _get[T](self, path: str, response_type: type[T], wait_s: float = 0.0) -> T:
        return _decode_response(self._request_bytes("GET", path, None, wait_s), response_type)

    def _request_json[T](self, path: str, request: object = None) -> T:  # type: ignore[type-var]  # the caller chooses the type
        """POST `request` to `path`, or GET `path` if `request` is `None`, and return the JSON response unvalidated."""
        body = msgspec.json.encode(request) if request is not None else None
        response: T = _decode_untyped_json(self._request_bytes("GET" if body is None else "POST", path, body))
        return response

    def _post[T](self, path: str, request: object, response_type: type[T], wait_s: float = 0.0) -> T:
        return _decode_response(
            self._request_bytes("POST", path, msgspec.json.encode(request), wait_s), response_type
        )

    def _request_bytes(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float = 0.0,
        bytes_max: int = RESPONSE_BYTES_MAX,
        first_sent_ago_s: float | None = None,
    ) -> bytes:
        return self._send_with_local_restart(method, path, body, wait_s, bytes_max, first_sent_ago_s)[0]

    def _send_with_local_restart(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float = 0.0,
        bytes_max: int = RESPONSE_BYTES_MAX,
        first_sent_ago_s: float | None = None,
    ) -> tuple[bytes, http.client.HTTPMessage]:
        """Send a request and return the response body and headers.

        If the node is a local development node that has stopped, restart it and send the request again.
        """
        try:
            return self._send_request(method, path, body, wait_s, bytes_max, first_sent_ago_s)
        except NodeNotRunningError:
            if self._local_node is None:
                raise
            self._local_node.resume()
        return self._send_request(method, path, body, wait_s, bytes_max, first_sent_ago_s)

    def _create_connection(self, timeout_s: float) -> http.client.HTTPConnection:
        return self._address.create_connection(timeout_s)

    def _send_request(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float,
        bytes_max: int,
        first_sent_ago_s: float | None,
    ) -> tuple[bytes, http.client.HTTPMessage]:
        """Send one HTTP request and return the response body and headers, converting all failures to `NodeError`.

        If this request is a retry after a lost response, `first_sent_ago_s` is the number of seconds since the first
        attempt.
        """
        if not 0.0 <= wait_s <= WAIT_S_MAX:
            raise InvalidRequestError(
                f"The wait time must be between 0 and {WAIT_S_MAX:g} s, got {wait_s:g} s."
            )
        timeout_s = self.timeout_s + wait_s
        token = resolve_token(self._token)
        headers = {"Authorization": f"Bearer {token}", "Accept": "application/json"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        if self._coalition:
            headers[COALITION_HEADER] = _quote_url_part(self._coalition)
        if first_sent_ago_s is not None:
            headers[REPEATS_HEADER] = f"{first_sent_ago_s:.3f}"
        connection = self._create_connection(timeout_s)
        deadline = time.monotonic() + timeout_s
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            data = _read_bounded(response, bytes_max, deadline)
        except OSError as exc:
            raise self._address.translate_error(exc, timeout_s) from exc
        except http.client.HTTPException as exc:
            raise BrokenResponseError(
                f"The response to {method} {path} is not valid HTTP ({type(exc).__name__})."
            ) from exc
        finally:
            connection.close()
        node_version = response.headers.get(VERSION_HEADER, "")
        if response.status != http.client.OK:
            problem = parse_error_response(response.status, data)
            # Callers act on a denial. Other errors may come from a proxy or the token check, which state no version.
            if isinstance(problem, NotFoundError | NotPermittedError | InvalidRequestError):
                require_current_node(node_version)
            if isinstance(problem, InvalidTokenError) and self._token_file is not None:
                # Add the token file's path to the hint, because only the client knows it.
                hint = f"{self._token_file}: {HINTS[problem.default_code]}"
                raise InvalidTokenError(problem.message, code=problem.code, hint=hint)
            if isinstance(problem, InvalidTokenError) and is_awaiting_renewal(self._token, token):
                raise ExpiredTokenError(problem.message, code=problem.code, hint=problem.hint)
            raise problem
        require_current_node(node_version)
        return data, response.headers


def _quote_url_part(text: str, safe: str = "") -> str:
    # A name typed by the user may be in a legacy encoding. Pass its bytes through, and the node reports it as unknown.
    return urllib.parse.quote(text, safe=safe, errors="surrogateescape")


def _format_partition_query(partition: str | None) -> str:
    return "" if partition is None else f"?partition={_quote_url_part(partition)}"


def _read_bounded(response: http.client.HTTPResponse, bytes_max: int, deadline: float) -> bytes:
    parts: list[bytes] = []
    size = 0
    while part := response.read(_CHUNK_BYTES):
        size += len(part)
        if size > bytes_max:
            raise InvalidResponseError(f"The node's response is larger than {bytes_max} bytes.")
        if time.monotonic() > deadline:
            raise TimeoutError
        parts.append(part)
    if response.length:
        # `read(amount)` in `http.client` returns normally at the end of the stream even if bytes are missing.
        raise BrokenResponseError(f"The node's response is truncated ({response.length} bytes are missing).")
    return b"".join(parts)


def _decode_response[T](data: bytes, response_type: type[T]) -> T:
    """Decode a JSON response as `response_type`, ignoring unknown fields.

    Raises:
        `InvalidResponseError`: if a field is missing or has the wrong type.
    """
    try:
        return msgspec.json.decode(data, type=response_type)
    except (msgspec.DecodeError, RecursionError) as exc:
        message = f"The node's response has an unexpected format: {exc}"
        raise InvalidResponseError(
            message, hint=("The node and the client may be running different versions of Comity.")
        ) from exc


def _decode_untyped_json(data: bytes) -> Any:
    anything: Any = Any
    return _decode_response(data, anything)

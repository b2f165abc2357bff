"""`NodeClient`, for steps, commands and scripts: reads the token file, and calls the local API with timeouts.

It speaks HTTP/1.1 with JSON over the node's Unix socket, with one connection for each request. So threads and forked
processes share nothing. It needs only the standard library, msgspec and `comity.protocol`, which `comity` without
extras has. Forms that no step needs are imported by their methods, because each step may be a new process.
"""

from __future__ import annotations

import base64
import copy
import http.client
import os
import shlex
import time
import urllib.parse
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias, TypeVar

import msgspec

from comity.node.client.coalition_choice import COALITION
from comity.node.client.connections import (
    AT_A_WORKER,
    NODE_VARIABLE,
    OTHER_USER,
    WORKER_TIMEOUT_S,
    NodeAddress,
    TlsAddress,
    UnixAddress,
    WorkerAccess,
)
from comity.node.client.local_node import LocalNode, local_node_at
from comity.node.client.node_errors import (
    HINTS,
    AnswerInvalidError,
    FormInvalidError,
    NodeNotRunningError,
    TokenWrongError,
    error_of_answer,
)
from comity.node.host.process_lock import how_to_stop
from comity.protocol.errors import ConfigError
from comity.protocol.limits import BUNDLE_BYTES_MAX, INT_MAX

if TYPE_CHECKING:
    from comity.node.client.answers import (
        DecisionDetails,
        DecisionSummary,
        IntentDetails,
        IntentSummary,
        NodeStatus,
        WaitingIntent,
    )
    from comity.node.client.code_forms import CodeForm, CodeLook, CodeStatement
    from comity.node.client.column_forms import ComparedColumns, ContactColumns
    from comity.node.client.ending_forms import Ending
    from comity.node.client.export_forms import Exports, ReturnedColumns
    from comity.node.client.forms import (
        ActuationAnswer,
        ActuationForm,
        CheckAnswer,
        CheckForm,
        DiscardAnswer,
        DiscardForm,
        ExplainAnswer,
        FailureAnswer,
        FailureForm,
        GovernanceForm,
        PartnerAsset,
        PublishedForm,
        ReadAnswer,
        ReadForm,
        RefusalAnswer,
        RefusalForm,
        StartAnswer,
        StartForm,
        StepAnswer,
        StepForm,
        TableReadAnswer,
        TableReadForm,
        VerificationAnswer,
        VerificationForm,
        WithdrawalAnswer,
        WithdrawalForm,
    )
    from comity.node.client.governance_answers import (
        Coalition,
        CredentialEntry,
        Departure,
        EpochProposal,
        NamedRecord,
        ObservationReport,
        OpenedInvitation,
        OwnerPolicyEntry,
        PageLink,
        RecordDetails,
        ReleaseEntry,
        RevocationEntry,
        TakenRecord,
        TransitionEntry,
    )
    from comity.node.client.governance_forms import (
        DecisionTrialAnswer,
        DecisionTrialForm,
        DeclineForm,
        DeletionAnswer,
        DeletionForm,
        DraftForm,
        GovernedForm,
        InvitationForm,
        KeptResults,
        OldVersion,
        ProposalForm,
        ReleaseAnswer,
        ReleaseForm,
    )
    from comity.node.client.key_forms import KeysAnswer, KeysForm, SealedVersions
    from comity.node.client.launch_forms import (
        EndedRunAnswer,
        EndedRunForm,
        LaunchAnswer,
        LaunchForm,
        RunStanding,
        StandingsForm,
    )
    from comity.node.client.look_forms import LookPart, ResultDetails
    from comity.node.client.reason_answers import DecisionWorkings, Reasons
    from comity.node.client.selections import Listed, Selection
    from comity.node.client.version_answers import (
        AssetsMade,
        AssetUses,
        Lineage,
        PartitionList,
        VersionReports,
        WithheldPage,
    )

Role: TypeAlias = Literal["bridge", "operator", "reader"]
ListName: TypeAlias = Literal[
    "credentials", "decisions", "intents", "releases", "revocations", "transitions", "waiting"
]
"""The lists of the API that have pages."""

KEYS_S: Final = 300.0
"""The node asks each writer of a step in turn, and gives each twenty seconds."""
ANSWER_BYTES_MAX: Final = 16 * 1_048_576
"""The size of one answer. The largest is a page of decisions with their workings."""
TOKEN_BYTES_MAX: Final = 4_096
WAIT_S_MAX: Final = 600.0
"""How long the node keeps one request open (`StepForm.wait_s`)."""
TIMEOUT_S: Final = 30.0
"""The timeout of a request, without the wait that the caller asks for."""

REPEATS: Final = "Comity-Repeats"
"""The header of a request that repeats another one: how many seconds ago that one was sent. The node then answers with
the record that it may have written meanwhile."""
_SOCKET_NAME: Final = "node.sock"
_TOKENS_NAME: Final = "tokens"
_SETTINGS_NAME: Final = "node.toml"
_CHUNK_BYTES: Final = 65_536

T = TypeVar("T")


class NodeClient:
    """A synchronous client of one node. It has the role of its token. Several threads can use it.

    Every method raises a `NodeError`. Its class says whether the connection, the token, the form or a decision is
    the problem.
    """

    def __init__(self, socket_path: Path | str, token: str, timeout_s: float = TIMEOUT_S) -> None:
        if not token or not token.isascii() or not token.isprintable() or " " in token:
            raise ConfigError(
                "A node token must be printable ASCII with no spaces. Copy it from the token file in the"
                " node directory."
            )
        self.socket_path = Path(socket_path)
        """The node's socket; an empty path if the client is that of a worker."""
        self.timeout_s = timeout_s
        self._address: NodeAddress = UnixAddress(self.socket_path)
        self._token = token
        self._token_file: Path | None = None
        self._local: LocalNode | None = None
        self._coalition = ""

    @classmethod
    def of_home(cls, home: Path | str, role: Role = "bridge", timeout_s: float = TIMEOUT_S) -> NodeClient:
        """A client of the node whose directory is `home`.

        Raises:
            ConfigError: the home has no readable token for the role.
        """
        path = Path(home) / _TOKENS_NAME / role
        if role == "reader" and not path.exists() and path.with_name("operator").exists():
            # An operator may also look. So a lost token stops nobody until the node starts again and makes it.
            path = path.with_name("operator")
        if not path.parent.exists() and not (Path(home) / _SETTINGS_NAME).exists():
            cure = AT_A_WORKER if os.environ.get(NODE_VARIABLE) else "Create one with `comity node init`."
            raise ConfigError(f"There is no node directory at {home}. {cure}")
        try:
            with path.open("rb") as file:
                data = file.read(TOKEN_BYTES_MAX + 1)
        except OSError as exc:
            how = how_to_stop(Path(home) / _SOCKET_NAME)
            first = f"stop the node ({how}), then " if how else ""
            cure = (
                f"To create the token, {first}start the node with `comity node start --home"
                f" {shlex.quote(str(home))}`."
            )
            hint = OTHER_USER if isinstance(exc, PermissionError) else cure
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
        # The commands of an operator know what to do without a node.
        client._local = local_node_at(Path(home)) if role != "operator" else None
        return client

    @classmethod
    def of_worker(cls, access: WorkerAccess, timeout_s: float = WORKER_TIMEOUT_S) -> NodeClient:
        """A client that reaches the node over TLS with a worker's token. It may do what the bridge may.

        Raises:
            ConfigError: address, token or certificate is not what it has to be.
        """
        address = access.address()
        client = cls(Path(), access.token, timeout_s)
        client._address = address
        return client

    def within(self, coalition: str) -> NodeClient:
        """A client that means one of the node's coalitions, by its name or its id. It never chooses who decides."""
        client = copy.copy(self)
        client._coalition = coalition  # noqa: SLF001  # an object of this class
        return client

    @property
    def is_worker(self) -> bool:
        """Whether the client reaches the node over TLS, with a worker's token."""
        return isinstance(self._address, TlsAddress)

    def __repr__(self) -> str:
        return f"NodeClient({str(self._address)!r})"

    # Bridge

    def submit_step(self, form: StepForm) -> StepAnswer:
        """Submit a step's intent, or find it again. This waits up to `form.wait_s` seconds for a decision."""
        from comity.node.client.forms import StepAnswer

        return self._post("/v1/steps", form, StepAnswer, wait_s=form.wait_s)

    def step(self, intent: str, wait_s: float = 0.0) -> StepAnswer:
        """The state of an intent. This waits up to `wait_s` seconds until the step can go on or has ended."""
        from comity.node.client.forms import StepAnswer

        query = f"?wait_s={wait_s:g}" if wait_s else ""
        return self._get(f"/v1/steps/{_quoted(intent)}{query}", StepAnswer, wait_s=wait_s)

    def compared_columns(self, intent: str) -> ComparedColumns:
        """The classed columns of a permitted step's inputs."""
        from comity.node.client.column_forms import ComparedColumns

        return self._get(f"/v1/steps/{_quoted(intent)}/columns", ComparedColumns)

    def contact_columns(self, form: ContactColumns) -> ContactColumns:
        """Name the columns of an output in audit mode whose values look personal."""
        from comity.node.client.column_forms import ContactColumns

        return self._post("/v1/contact-columns", form, ContactColumns)

    def returned_columns(self, form: ReturnedColumns) -> ReturnedColumns:
        """Note the columns that a step has returned for an export."""
        from comity.node.client.export_forms import ReturnedColumns

        return self._post("/v1/returned-columns", form, ReturnedColumns)

    def endings(self) -> list[Ending]:
        """The organization's certificates, credentials and other things that end, and have no successor."""
        from comity.node.client.ending_forms import Ending

        return self._get("/v1/endings", list[Ending])

    def exports(self) -> Exports:
        """The own exports with their kept, replaced, withheld and undecided columns."""
        from comity.node.client.export_forms import Exports

        return self._get("/v1/exports", Exports)

    def read(self, form: ReadForm) -> ReadAnswer:
        """Have the node verify an input's bytes before you deserialise them."""
        from comity.node.client.forms import ReadAnswer

        return self._post("/v1/reads", replace(form, knows_salts=True), ReadAnswer)

    def launch(self, form: LaunchForm) -> LaunchAnswer:
        """Ask for the steps of a run before it is launched. This waits up to `form.wait_s` seconds for decisions."""
        from comity.node.client.launch_forms import LaunchAnswer

        return self._post("/v1/launches", form, LaunchAnswer, wait_s=form.wait_s)

    def standings(self, form: StandingsForm) -> list[RunStanding]:
        """The state of held runs."""
        from comity.node.client.launch_forms import RunStanding

        return self._post("/v1/launches/standings", form, list[RunStanding])

    def held_runs(self) -> list[str]:
        """The runs that the node remembers as held, at most `RUNS_ASKED_MAX`."""
        return self._get("/v1/launches/held", list[str])

    def end_run(self, form: EndedRunForm) -> EndedRunAnswer:
        """Tell the node that a held run will not go on. The answer names the intents that were withdrawn with it."""
        from comity.node.client.launch_forms import EndedRunAnswer

        return self._post("/v1/launches/ended", form, EndedRunAnswer)

    def start(self, form: StartForm) -> StartAnswer:
        """Begin the work on one output. Raises `NotPermittedError` if the permit no longer allows it."""
        from comity.node.client.forms import StartAnswer

        return self._post("/v1/starts", form, StartAnswer)

    def actuate(self, form: ActuationForm) -> ActuationAnswer:
        """Record a result. The answer has the sidecar to store beside it."""
        from comity.node.client.forms import ActuationAnswer

        return self._post("/v1/actuations", form, ActuationAnswer)

    def discard(self, form: DiscardForm) -> DiscardAnswer:
        """Record a staged result that is not promoted, and why."""
        from comity.node.client.forms import DiscardAnswer

        return self._post("/v1/discards", form, DiscardAnswer)

    def check(self, form: CheckForm) -> CheckAnswer:
        """Record the result of a check on a version."""
        from comity.node.client.forms import CheckAnswer

        return self._post("/v1/checks", form, CheckAnswer)

    def published(self, form: PublishedForm) -> GovernanceForm:
        """Record that partners get a copy of a version. The answer is the governance state of the version."""
        from comity.node.client.forms import GovernanceForm

        return self._post("/v1/publications", form, GovernanceForm)

    def refused(self, form: RefusalForm) -> RefusalAnswer:
        """Say why the bridge has refused a step by itself, for `why`."""
        from comity.node.client.forms import RefusalAnswer

        return self._post("/v1/refusals", form, RefusalAnswer)

    def table_read(self, form: TableReadForm) -> TableReadAnswer:
        """The governed assets in a table that a step has not declared."""
        from comity.node.client.forms import TableReadAnswer

        return self._post("/v1/table-reads", form, TableReadAnswer)

    def failed(self, form: FailureForm) -> FailureAnswer:
        """Say that work has failed without a result, for OpenLineage."""
        from comity.node.client.forms import FailureAnswer

        return self._post("/v1/failures", form, FailureAnswer)

    def keys(self, form: KeysForm) -> KeysAnswer:
        """The keys of sealed inputs. The node asks their writers."""
        from comity.node.client.key_forms import KeysAnswer

        return self._post("/v1/keys", form, KeysAnswer, KEYS_S)

    def sealed_versions(self, versions: list[str]) -> SealedVersions:
        """Those of some versions of this organization that a policy seals."""
        from comity.node.client.key_forms import SealedVersions

        return self._post("/v1/sealed-versions", SealedVersions(versions), SealedVersions)

    def releasable(self, form: ReleaseForm) -> ReleaseAnswer:
        """Whether policy lets a member get a copy of a version of this organization."""
        from comity.node.client.governance_forms import ReleaseAnswer

        return self._post("/v1/releases", form, ReleaseAnswer)

    def kept_results(self) -> list[KeptResults]:
        """The versions that stores keep for an approval of each version, and those that are approved."""
        from comity.node.client.governance_forms import KeptResults

        return self._get("/v1/kept-results", list[KeptResults])

    def out_of_date(self, place: Literal["exchange", "store"]) -> list[OldVersion]:
        """The own versions that are out of date. For the exchange, only those whose copies are to be deleted."""
        from comity.node.client.governance_forms import OldVersion

        old: list[OldVersion] = []
        while page := self._get(
            f"/v1/out-of-date?place={place}&after={old[-1].actuation if old else ''}", list[OldVersion]
        ):
            old += page
        return old

    def deleted(self, form: DeletionForm) -> DeletionAnswer:
        """Have the node sign that a store has no file left of a version that is out of date."""
        from comity.node.client.governance_forms import DeletionAnswer

        return self._post("/v1/deletions", form, DeletionAnswer)

    def explain(self, form: StepForm, tier: int | None = None) -> ExplainAnswer:
        """What would be decided of a step. Nothing is submitted.

        `tier` is the trust tier to suppose, from 0 to 3. None supposes that of a governed step, or of the form's
        context.
        """
        from comity.node.client.forms import ExplainAnswer

        query = "" if tier is None else f"?tier={tier}"
        return self._post(f"/v1/explanations{query}", form, ExplainAnswer)

    def governed_assets(self) -> GovernedForm:
        """The assets that signed policy covers, and those in audit mode."""
        from comity.node.client.governance_forms import GovernedForm

        return self._get("/v1/governed-assets", GovernedForm)

    def partner_assets(self, *, out_of_date: bool = False, complete: bool = False) -> list[PartnerAsset]:
        """List the assets that partners publish or share, as this node has verified them.

        Args:
            out_of_date: include versions that a withdrawal has reached.
            complete: include versions that no step can read for another reason, each with its `problem`.
        """
        from comity.node.client.forms import PartnerAsset

        options = {"out_of_date": out_of_date, "complete": complete}
        query = "&".join(f"{name}=true" for name, is_set in options.items() if is_set)
        return self._get(f"/v1/partner-assets?{query}".removesuffix("?"), list[PartnerAsset])

    # Reader

    def status(self) -> NodeStatus:
        """The state of the node, as `comity node status` shows it."""
        return self._json("/v1/status")

    def coalition(self) -> Coalition:
        """The coalition, as `comity coalition show` shows it."""
        return self._json("/v1/coalition")

    def listed(self, name: ListName, chosen: Selection) -> Listed:
        """One page of a list, with the chosen entries. `chosen.before` takes `Listed.next` for the next page."""
        from comity.node.client.selections import LEFT_OUT, NEXT, Listed

        answer, headers = self._answered("GET", f"/v1/{name}{chosen.query()}", None)
        return Listed(_decoded_json(answer), headers.get(NEXT, ""), int(headers.get(LEFT_OUT, "0")))

    def credentials(self) -> list[CredentialEntry]:
        """The first page of the credentials."""
        return self._json("/v1/credentials")

    def revocations(self) -> list[RevocationEntry]:
        """The newest revocations first, each with the members that have acknowledged it."""
        return self._json("/v1/revocations")

    def intents(self) -> list[IntentSummary]:
        """The first page of the intents."""
        return self._json("/v1/intents")

    def intent(self, intent: str) -> IntentDetails:
        """One intent, by its id."""
        return self._json(f"/v1/intents/{_quoted(intent)}")

    def code(self, form: CodeForm, *, keep: bool = False) -> list[CodeLook]:
        """The authors and reviews of some code. With `keep`, which is for operators, the node keeps its lists."""
        return self._json("/v1/code/files" if keep else "/v1/code", form)

    def code_statements(self) -> list[CodeStatement]:
        """The newest statements about code."""
        return self._json("/v1/code/statements")

    def decisions(self) -> list[DecisionSummary]:
        """The first page of the decisions."""
        return self._json("/v1/decisions")

    def decision(self, decision: str) -> DecisionDetails:
        """One decision, by its id."""
        return self._json(f"/v1/decisions/{_quoted(decision)}")

    def workings(self, named: str) -> DecisionWorkings:
        """How the votes of a decision came about, judged again. You can also name an intent or one vote."""
        return self._json(f"/v1/workings/{_quoted(named)}")

    def waiting(self) -> list[WaitingIntent]:
        """The first page of the intents that wait for something."""
        return self._json("/v1/waiting")

    def lineage(
        self, asset: str, partition: str | None = None, chosen: Selection | None = None
    ) -> Lineage | PartitionList:
        """The lineage of a version; for an asset with several partitions their list, if none is named.

        Args:
            chosen: the versions that are wanted, a page at a time, the newest first.
        """
        queries = [_partition_query(partition), chosen.query() if chosen is not None else ""]
        query = "?" + "&".join(part[1:] for part in queries if part)
        return self._json(f"/v1/lineage/{_quoted(asset, safe='/')}{query}")

    def bundle(self, target: str, partition: str | None = None) -> bytes:
        """A bundle that anybody can verify, as bytes."""
        path = f"/v1/bundles/{_quoted(target, safe='/')}{_partition_query(partition)}"
        return self._exchange("GET", path, None, bytes_max=BUNDLE_BYTES_MAX)

    def why(self, name: str, column: str = "") -> Reasons:
        """The intents behind a run, an asset, a column of an asset or an id, each with its decision and its work."""
        query = f"?column={_quoted(column)}" if column else ""
        return self._json(f"/v1/why/{_quoted(name, safe='/')}{query}")

    def uses(self, asset: str, since: int = 0, before: int = INT_MAX) -> AssetUses:
        """The uses of an asset in a time, with their purposes, and the copies that partners got."""
        return self._json(f"/v1/uses/{_quoted(asset, safe='/')}?since={since}&before={before}")

    def result(self, name: str) -> ResultDetails:
        """The facts of a result that waits, by the id of its version, or of an asset's newest version."""
        return self._json(f"/v1/results/{_quoted(name, safe='/')}")

    def look(self, record: bytes) -> list[LookPart]:
        """The rows of a result, for a request that a person has just signed. This needs the operator's token."""
        from comity.node.client.look_forms import LookForm, LookPart

        return self._post(
            "/v1/looks", LookForm(base64.b64encode(record).decode()), list[LookPart], WAIT_S_MAX
        )

    def made_from(self, asset: str, since: int = 0, before: int = INT_MAX) -> AssetsMade:
        """The assets that were made from an asset in a time, directly or through several steps."""
        return self._json(f"/v1/made-from/{_quoted(asset, safe='/')}?since={since}&before={before}")

    def observations(self, pattern: str = "", since: int = 0) -> ObservationReport:
        """How steps in audit mode would have been decided, of assets that match, and seen since a time."""
        query = urllib.parse.urlencode({"pattern": pattern, "since": since})
        return self._json(f"/v1/observations?{query}")

    def explain_under(self, draft: DraftForm, form: StepForm, tier: int | None = None) -> ExplainAnswer:
        """Explain a step as if a draft of policies were in force. `tier` is as in `explain`."""
        from comity.node.client.forms import ExplainAnswer
        from comity.node.client.governance_forms import StepTrialForm

        query = "" if tier is None else f"?tier={tier}"
        return self._post(f"/v1/policy-trials/explanations{query}", StepTrialForm(draft, form), ExplainAnswer)

    def try_decisions(self, form: DecisionTrialForm) -> DecisionTrialAnswer:
        """Past decisions that would have been others if a draft of policies had been in force, a page at a time."""
        from comity.node.client.governance_forms import DecisionTrialAnswer

        return self._post("/v1/policy-trials/decisions", form, DecisionTrialAnswer)

    def owner_policies(self) -> list[OwnerPolicyEntry]:
        """The owner policies that the node holds."""
        return self._json("/v1/owner-policies")

    def transitions(self) -> list[TransitionEntry]:
        """The first page of the transitions."""
        return self._json("/v1/transitions")

    def releases(self) -> list[ReleaseEntry]:
        """The agreements to copies for partners, and the copies that wait for one."""
        return self._json("/v1/releases")

    def said_of_version(self, name: str, partition: str | None = None) -> VersionReports:
        """The reports for and against a version. `name` is an asset or the id of an actuation."""
        return self._json(f"/v1/verifications/{_quoted(name, safe='/')}{_partition_query(partition)}")

    def ids(self, beginning: str) -> list[NamedRecord]:
        """Records whose id begins with these digits, at most eight."""
        return self._json(f"/v1/ids/{_quoted(beginning)}")

    def record(self, record: str) -> RecordDetails:
        """One record, by its id."""
        return self._json(f"/v1/records/{_quoted(record)}")

    def page_link(self) -> PageLink:
        """A link that lets one browser into the web page, once, with the role of this client."""
        return self._json("/v1/page-links", {})

    # Operator

    def verify_version(self, form: VerificationForm) -> VerificationAnswer:
        """Report what somebody found in a version. The node signs for the organization."""
        from comity.node.client.forms import VerificationAnswer

        return self._post("/v1/verifications", form, VerificationAnswer)

    def withdraw_verification(self, form: WithdrawalForm) -> WithdrawalAnswer:
        """Withdraw a report of this node about a version."""
        from comity.node.client.forms import WithdrawalAnswer

        return self._post("/v1/verifications/withdrawals", form, WithdrawalAnswer)

    def withdraw_intent(self, form: WithdrawalForm) -> WithdrawalAnswer:
        """Withdraw an undecided intent of this node."""
        from comity.node.client.forms import WithdrawalAnswer

        return self._post("/v1/intents/withdrawals", form, WithdrawalAnswer)

    def withheld(self, asset: str = "", skip: int = 0) -> WithheldPage:
        """The rows that obligations left out of this organization's tables, and their values, a page at a time."""
        query = urllib.parse.urlencode({"asset": asset, "skip": skip})
        return self._json(f"/v1/withheld?{query}")

    def submit_record(self, record: bytes) -> TakenRecord:
        """Hand in a signed record, such as an approval, a credential, a revocation or a policy."""
        body = {"record": base64.b64encode(record).decode("ascii")}
        return self._json("/v1/records", body)

    def departure(self, member: str) -> Departure:
        """Return the effects on this organization if a member left."""
        return self._json(f"/v1/departures/{_quoted(member)}")

    def proposals(self) -> list[EpochProposal]:
        """The proposals of the next epoch, with who has signed them."""
        return self._json("/v1/proposals")

    def propose(self, form: ProposalForm) -> EpochProposal:
        """Propose the next epoch, or hand in more signatures for it."""
        return self._json("/v1/proposals", form)

    def withdraw_proposal(self, form: DeclineForm) -> EpochProposal:
        """Withdraw a proposal of this organization, or decline one of another member."""
        return self._json("/v1/proposals/withdrawals", form)

    def invite(self, form: InvitationForm) -> OpenedInvitation:
        """Let the holder of a code reach this node. Only `comity coalition invite` can use it."""
        return self._json("/v1/invitations", form)

    def _get(self, path: str, answer: type[T], wait_s: float = 0.0) -> T:
        return _decoded(self._exchange("GET", path, None, wait_s), answer)

    def _json(self, path: str, form: object = None) -> T:  # type: ignore[type-var]  # the caller says which type
        """Send a form, or ask for what is at a path. The answer has plain values, whose types are not checked."""
        body = msgspec.json.encode(form) if form is not None else None
        answer: T = _decoded_json(self._exchange("GET" if body is None else "POST", path, body))
        return answer

    def _post(self, path: str, form: object, answer: type[T], wait_s: float = 0.0) -> T:
        return _decoded(self._exchange("POST", path, msgspec.json.encode(form), wait_s), answer)

    def _exchange(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float = 0.0,
        bytes_max: int = ANSWER_BYTES_MAX,
        repeats_s: float | None = None,
    ) -> bytes:
        return self._answered(method, path, body, wait_s, bytes_max, repeats_s)[0]

    def _answered(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float = 0.0,
        bytes_max: int = ANSWER_BYTES_MAX,
        repeats_s: float | None = None,
    ) -> tuple[bytes, http.client.HTTPMessage]:
        """Send a request. If a local node has ended, start it, and send the request again."""
        try:
            return self._sent(method, path, body, wait_s, bytes_max, repeats_s)
        except NodeNotRunningError:
            if self._local is None:
                raise
            self._local.resume()
        return self._sent(method, path, body, wait_s, bytes_max, repeats_s)

    def _sent(
        self,
        method: str,
        path: str,
        body: bytes | None,
        wait_s: float,
        bytes_max: int,
        repeats_s: float | None,
    ) -> tuple[bytes, http.client.HTTPMessage]:
        """Send one request. All errors of other libraries are translated here.

        `repeats_s` is how many seconds ago the same request was sent first, if its answer was lost.
        """
        if not 0.0 <= wait_s <= WAIT_S_MAX:
            raise FormInvalidError(f"The wait time must be between 0 and {WAIT_S_MAX:g} s, got {wait_s:g} s.")
        timeout_s = self.timeout_s + wait_s
        headers = {"Authorization": f"Bearer {self._token}", "Accept": "application/json"}
        if body is not None:
            headers["Content-Type"] = "application/json"
        if self._coalition:
            headers[COALITION] = _quoted(self._coalition)
        if repeats_s is not None:
            headers[REPEATS] = f"{repeats_s:.3f}"
        connection = self._address.connection(timeout_s)
        deadline = time.monotonic() + timeout_s
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            data = _read_bounded(response, bytes_max, deadline)
        except OSError as exc:
            raise self._address.failure(exc, timeout_s) from exc
        except http.client.HTTPException as exc:
            raise AnswerInvalidError(
                f"The response to {method} {path} is not valid HTTP ({type(exc).__name__})."
            ) from exc
        finally:
            connection.close()
        if response.status != http.client.OK:
            problem = error_of_answer(response.status, data)
            if isinstance(problem, TokenWrongError) and self._token_file is not None:
                # Only the client knows the file of the token.
                hint = f"{self._token_file}: {HINTS[problem.default_code]}"
                raise TokenWrongError(problem.message, code=problem.code, hint=hint)
            raise problem
        return data, response.headers


def _quoted(text: str, safe: str = "") -> str:
    # A typed name may be in an old encoding. The node then does not know the name.
    return urllib.parse.quote(text, safe=safe, errors="surrogateescape")


def _partition_query(partition: str | None) -> str:
    return "" if partition is None else f"?partition={_quoted(partition)}"


def _read_bounded(response: http.client.HTTPResponse, bytes_max: int, deadline: float) -> bytes:
    parts: list[bytes] = []
    size = 0
    while part := response.read(_CHUNK_BYTES):
        size += len(part)
        if size > bytes_max:
            raise AnswerInvalidError(f"The node's response is larger than {bytes_max} bytes.")
        if time.monotonic() > deadline:
            raise TimeoutError
        parts.append(part)
    if response.length:
        # http.client ends a read(amount) at the end of the stream without saying that bytes are missing.
        raise AnswerInvalidError(f"The node's response is truncated ({response.length} bytes are missing).")
    return b"".join(parts)


def _decoded(data: bytes, answer: type[T]) -> T:
    """Read an answer. Unknown fields are ignored. A missing field, or one of another type, is an error."""
    try:
        return msgspec.json.decode(data, type=answer)
    except (msgspec.DecodeError, RecursionError) as exc:
        message = f"The node's response has an unexpected format: {exc}"
        raise AnswerInvalidError(
            message, hint=("The node and the client may be running different versions of Comity.")
        ) from exc


def _decoded_json(data: bytes) -> Any:
    anything: Any = Any
    return _decoded(data, anything)

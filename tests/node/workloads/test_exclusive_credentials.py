"""Only a trusted workload can act under its credential, and its launcher can only manage launches."""

import re
import time
from dataclasses import replace
from functools import partial

import pytest
import trio

from api_calls import CODE_DIGEST, build_step_request
from comity.node.api.app import build_api_document
from comity.node.api.workload_scope import LAUNCHER_PATHS
from comity.node.client import (
    AbandonRunRequest,
    CodedReason,
    DiscardRequest,
    InvalidTokenError,
    LaunchRequest,
    LaunchStepSpec,
    MaterializationRequest,
    NodeClient,
    NodeError,
    OutputSpec,
    ReadRequest,
    RunStatusRequest,
    StartRequest,
    read_worker_access,
)
from comity.node.client.step_schemas import FailureRequest
from comity.node.client.subject_client import fetch_permit_values
from command_line import run_comity
from memory_coalition import NORTH
from worker_host import run_worker_host
from workload_issuer import run_workload_issuer

pytestmark = pytest.mark.slow

AUDIENCE = f"spiffe://{NORTH}/node/n1"
LAUNCH = LaunchRequest(
    "dagster", "run-1", "study", CODE_DIGEST, [LaunchStepSpec("pooled", [OutputSpec("pooled")])], holds=True
)


class Callers:
    """The workload `prod`, its launcher, and the three kinds of callers that must not act as that workload."""

    def __init__(self, home, issuer):
        self.home = home
        self.issuer = issuer
        self.trust("prod", "--launcher", "daemon")
        self.trust("staging")
        self.access = read_worker_access(self.run("worker", "issue", "etl", "--asset", "**")["variables"])
        self.prod, self.launcher, self.staging = (
            self.connect(issuer.issue(subject, AUDIENCE)) for subject in ("prod", "daemon", "staging")
        )
        self.others = (NodeClient.from_directory(home), self.connect(self.access.token), self.staging)
        self.reader = NodeClient.from_directory(home, "reader")

    def run(self, *arguments):
        return run_comity(*arguments, "--home", self.home, "--json").json

    def trust(self, name, *options):
        scope = ("--class", "data-steward", "--asset", "**")
        self.run("worker", "trust", name, "--issuer", self.issuer.url, "--subject", name, *scope, *options)

    def connect(self, token):
        return NodeClient.from_worker_access(replace(self.access, token=token))

    def get_intent(self, client, **changes):
        response = client.submit_step(build_step_request("plain/a", **changes))
        return self.reader.get_intent(response.intent)["body"]


@pytest.fixture
async def run_with_callers(temp_dir):
    with run_workload_issuer() as issuer:
        async with run_worker_host(temp_dir) as host:
            yield lambda test: trio.to_thread.run_sync(lambda: test(Callers(host.node.home.path, issuer)))


def get_error_code(call, *arguments):
    with pytest.raises(NodeError) as raised:
        call(*arguments)
    return raised.value.code


async def test_workload_credential_is_never_the_default_and_cannot_be_named(run_with_callers):
    def check(callers):
        own_intent, *others = [callers.get_intent(client) for client in (callers.prod, *callers.others)]
        assert own_intent["requester"] == f"spiffe://{NORTH}/trusted-workload/prod"
        assert [intent["requester"].rpartition("/")[2] for intent in others] == ["n1", "n1", "staging"]
        as_default = build_step_request("plain/b", credential=others[0]["credential"])
        assert get_error_code(callers.prod.submit_step, as_default) == "outside_of_token"

        as_prod = build_step_request("plain/b", credential=own_intent["credential"])
        assert callers.prod.submit_step(as_prod).outcome == "execute"
        callers.run("worker", "revoke", "prod")
        assert get_error_code(callers.prod.submit_step, as_prod) == "token_wrong"
        for client in callers.others:
            assert get_error_code(client.submit_step, as_prod) == "outside_of_token"
            (step,) = client.submit_launch(replace(LAUNCH, credential=own_intent["credential"])).steps
            assert (step.intent, step.outcome) == ("", "refuse")

    await run_with_callers(check)


async def test_no_other_caller_can_use_a_workloads_intent(run_with_callers):
    def check(callers):
        intent = callers.prod.submit_step(build_step_request("plain/a")).intent
        start = callers.prod.start_output(StartRequest(intent, "plain/a")).start
        result = (intent, start, "plain/a", CODE_DIGEST, 1, "text/csv")
        for client in callers.others:
            for call, argument in (
                (client.get_step, intent),
                (client.get_compared_columns, intent),
                (partial(fetch_permit_values, client), intent),
                (client.submit_step, build_step_request("plain/a", follows=intent)),
                (client.verify_input, ReadRequest(intent, "plain/b", CODE_DIGEST, 1)),
                (client.start_output, StartRequest(intent, "plain/a")),
                (client.record_materialization, MaterializationRequest(*result)),
                (client.record_discard, DiscardRequest(*result, [CodedReason("row_count_wrong")])),
                (client.report_failure, FailureRequest(intent, "run-1")),
            ):
                assert get_error_code(call, argument) == "outside_of_token", argument
        assert callers.prod.record_materialization(MaterializationRequest(*result)).actuation

    await run_with_callers(check)


async def test_launcher_can_only_manage_its_own_launches(run_with_callers):
    def check(callers):
        (held_step,) = callers.launcher.submit_launch(LAUNCH).steps
        assert callers.prod.get_step(held_step.intent).outcome == "defer"
        for client in callers.others:
            assert client.list_held_runs() == []
            assert client.get_run_statuses(RunStatusRequest(["run-1"]))[0].standing == "unknown"
            assert get_error_code(client.abandon_run, AbandonRunRequest("run-1")) == "outside_of_token"
            assert get_error_code(client.submit_launch, LAUNCH) == "outside_of_token"
        assert callers.launcher.abandon_run(AbandonRunRequest("run-1")).withdrawn == [held_step.intent]

        paths = build_api_document()["paths"]
        assert paths.keys() > LAUNCHER_PATHS
        for path in paths.keys() - LAUNCHER_PATHS:
            for method in paths[path]:
                url = re.sub(r"{.*?}", held_step.intent, path)
                code = get_error_code(callers.launcher._request_bytes, method.upper(), url, b"{}")
                assert code in ("role_forbidden", "not_found", "method_not_allowed"), path
        assert get_error_code(callers.launcher.get_step, held_step.intent) == "role_forbidden"

    await run_with_callers(check)


async def test_step_outlives_its_token_and_no_token_is_stored(run_with_callers, tmp_path, capfd):
    def check(callers):
        file = tmp_path / "projected token"
        tokens = [callers.issuer.issue("prod", AUDIENCE, exp=time.time() + age_s) for age_s in (600, -5, 900)]
        client = callers.connect(f"file:{file}")
        file.write_text(tokens[0])
        intent = client.submit_step(build_step_request("plain/a")).intent
        start = client.start_output(StartRequest(intent, "plain/a")).start
        result = MaterializationRequest(intent, start, "plain/a", CODE_DIGEST, 1, "text/csv")
        file.write_text(tokens[1])
        with pytest.raises(InvalidTokenError, match="expired"):
            client.record_materialization(result)
        file.write_text(tokens[2])
        assert client.record_materialization(result).actuation

        stored = b"".join(path.read_bytes() for path in callers.home.rglob("*") if path.is_file())
        output = "".join(capfd.readouterr())
        for signature in (token.rpartition(".")[2] for token in tokens):
            assert signature.encode() not in stored
            assert signature not in output

    await run_with_callers(check)

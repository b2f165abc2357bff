"""Tests the Dagster GraphQL client behind `comity launch`: possible webserver responses and resulting errors."""

from __future__ import annotations

import base64
import http.server
import json
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from comity.node.launching import dagster_webserver as module
from comity.node.launching.dagster_webserver import JobLocation, Launch, OrchestratorError, Webserver
from comity.node.node_dir.keystore import create_key, get_public_key_path
from comity.node.signing.credentials import CredentialOptions, sign_credential
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.envelope import decode_record
from command_line import run_comity
from in_process_nodes import create_coalition, create_short_temp_dir, create_signing_context
from memory_coalition import NORTH
from ports import find_free_ports
from proxies import serve_in_thread

Responder = Callable[[dict[str, Any]], tuple[int, bytes]]

PAGE = Path(__file__).parents[3] / "docs" / "dagster-reference.md"
LOCATION = JobLocation("north", "__repository__", "study")


class _Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Say nothing."""

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        server: Any = self.server
        server.requests.append((self.path, dict(self.headers), body))
        status, data = server.answer(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        if status == 302:
            self.send_header("Location", "https://login.example/?secret=x")
        self.end_headers()
        self.wfile.write(data)


@contextmanager
def run_webserver(responder: Responder) -> Generator[tuple[Webserver, list[Any]]]:
    server: Any = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
    server.answer = responder
    server.requests = []
    with serve_in_thread(server):
        headers = {"Authorization": "Bearer x"}
        yield Webserver(f"http://127.0.0.1:{server.server_address[1]}/dagster/", headers), server.requests


def respond_with_data(value: Any) -> Responder:
    return lambda _: (200, json.dumps({"data": value}).encode())


def respond_with_locations(*locations: JobLocation) -> Responder:
    nodes = [
        {
            "name": location.repository,
            "location": {"name": location.location},
            "jobs": [{"name": location.job}],
        }
        for location in locations
    ]
    return respond_with_data({"repositoriesOrError": {"__typename": "RepositoryConnection", "nodes": nodes}})


@pytest.mark.parametrize("url", ["127.0.0.1:3000", "ftp://x", "http://", "http://x?y", "http://x#y", ""])
def test_rejects_invalid_webserver_url(url: str) -> None:
    with pytest.raises(ConfigError, match="Invalid webserver URL"):
        Webserver(url)


def test_unreachable_webserver_raises_orchestrator_error() -> None:
    (port,) = find_free_ports(1)
    with pytest.raises(OrchestratorError, match="Cannot reach the Dagster webserver"):
        Webserver(f"http://127.0.0.1:{port}").get_run_state("run")


def test_find_resolves_job_to_its_code_location() -> None:
    other = JobLocation("south", "__repository__", "study")
    with run_webserver(respond_with_locations(LOCATION)) as (webserver, requests):
        assert webserver.find("study") == LOCATION
        path, headers, _ = requests[0]
        assert (path, headers["Authorization"]) == ("/dagster/graphql", "Bearer x")
        with pytest.raises(ConfigError, match="job 'x' was not found in north"):
            webserver.find("x", "north")
    with run_webserver(respond_with_locations(LOCATION, other)) as (webserver, _):
        with pytest.raises(ConfigError, match=r"north/__repository__, south/__repository__\. Choose one"):
            webserver.find("study")
        assert webserver.find("study", location="south") == other


def test_launch_sends_assets_partition_and_tags() -> None:
    responder = respond_with_data({"launchRun": {"__typename": "LaunchRunSuccess", "run": {"runId": "r-1"}}})
    with run_webserver(responder) as (webserver, requests):
        launch = Launch(LOCATION, ("a", "deep/b"), "mon", {"ops": {}}, {"team": "x"})
        assert webserver.launch(launch) == "r-1"
        params = requests[0][2]["variables"]["params"]
        assert params["selector"]["assetSelection"] == [{"path": ["a"]}, {"path": ["deep", "b"]}]
        tags = [{"key": "dagster/partition", "value": "mon"}, {"key": "team", "value": "x"}]
        assert params["executionMetadata"]["tags"] == tags
        assert params["runConfigData"] == {"ops": {}}


@pytest.mark.parametrize(
    ("partition", "dimensions", "expected"),
    [
        ("2026-12-01|north", ["day", "site"], {"/day": "2026-12-01", "/site": "north"}),
        ("north|east", ["default"], {}),
    ],
)
def test_launch_tags_partition_key_for_each_dimension(
    partition: str, dimensions: list[str], expected: dict[str, str]
) -> None:
    def respond(body: dict[str, Any]) -> tuple[int, bytes]:
        if "params" in body["variables"]:
            return respond_with_data({"launchRun": {"run": {"runId": "r-1"}}})(body)
        unpartitioned_node: dict[str, Any] = {"partitionKeysByDimension": []}
        partitioned_node = {"partitionKeysByDimension": [{"name": name} for name in dimensions]}
        return respond_with_data({"assetNodes": [unpartitioned_node, partitioned_node]})(body)

    with run_webserver(respond) as (webserver, requests):
        webserver.launch(Launch(LOCATION, (), partition))
        tags = requests[-1][2]["variables"]["params"]["executionMetadata"]["tags"]
        partition_tags = {tag["key"].removeprefix("dagster/partition"): tag["value"] for tag in tags}
        assert partition_tags == {"": partition, **expected}


def respond_with_assets(keys: Sequence[str] = (), /, **partitioned: bool) -> Responder:
    """Assets x/NAME, of which some have these partitions."""
    nodes = [
        {"assetKey": {"path": ["x", k]}, "isPartitioned": v, "partitionKeys": list(keys) if v else []}
        for k, v in partitioned.items()
    ]

    def respond(body: dict[str, Any]) -> tuple[int, bytes]:
        keys = body["variables"]["keys"]
        matching_nodes = [node for node in nodes if keys is None or node["assetKey"] in keys]
        return respond_with_data({"assetNodes": matching_nodes})(body)

    return respond


def test_rejects_partition_for_unpartitioned_assets() -> None:
    with run_webserver(respond_with_assets(a=False)) as (webserver, requests):
        with pytest.raises(ConfigError, match=r"not partitioned: x/a\. Launch them without --partition"):
            webserver.require_partition(LOCATION, "mon", ["x/a"])
        assert requests[0][2]["variables"]["keys"] == [{"path": ["x", "a"]}]
        with pytest.raises(ConfigError, match="not partitioned: x/a"):
            webserver.require_partition(LOCATION, "mon")
        webserver.require_partition(LOCATION, "", ["x/a"])
    with run_webserver(respond_with_assets(["mon"], a=False, b=True)) as (webserver, _):
        webserver.require_partition(LOCATION, "mon")
        with pytest.raises(ConfigError, match=r"not partitioned: x/a\."):
            webserver.require_partition(LOCATION, "mon", ["x/a", "x/b"])


def test_partitioned_asset_requires_existing_partition() -> None:
    months = [f"2026-{month:02}" for month in range(1, 13)]
    with run_webserver(respond_with_assets(months, a=False, b=True)) as (webserver, _):
        last = r"Latest partitions \(12 in total\): 2026-08, 2026-09, 2026-10, 2026-11, 2026-12\.$"
        for selection in ([], ["x/b"]):
            with pytest.raises(ConfigError, match=rf"x/b is partitioned, .*--partition\. {last}"):
                webserver.require_partition(LOCATION, "", selection)
            with pytest.raises(ConfigError, match=rf"x/b has no partition '2027-01'\. {last}"):
                webserver.require_partition(LOCATION, "2027-01", selection)
            webserver.require_partition(LOCATION, "2026-01", selection)
    with (
        run_webserver(respond_with_assets([], b=True)) as (webserver, _),
        pytest.raises(ConfigError, match="Available partitions: none yet"),
    ):
        webserver.require_partition(LOCATION, "")


def issue_credential(
    directory: Path, subject: str, kind: str, authority_class: str, asset: str
) -> tuple[Path, Path]:
    """Write a key and its credential, under the names that the page uses."""
    key = directory / "op.pem"
    credential = directory / "me.credential"
    create_key(key)
    options = CredentialOptions(
        subject, kind, (authority_class,), assets=(asset,), public=get_public_key_path(key)
    )
    credential.write_bytes(
        sign_credential(create_signing_context(create_coalition(directory, (NORTH,))[NORTH]), options)[
            0
        ].to_bytes()
    )
    return key, credential


def build_launch_arguments(directory: Path) -> tuple[object, ...]:
    key, credential = issue_credential(directory, "operator/me", "person", "data-steward", "a")
    return "launch", "study", "--select", "a", "--key", key, "--credential", credential


@pytest.mark.slow
def test_run_still_held_after_wait_exits_with_status_75() -> None:
    """As with `comity exec`: 75 for what is not decided yet, 1 for what came to nothing."""
    listed = {
        "name": LOCATION.repository,
        "location": {"name": LOCATION.location},
        "jobs": [{"name": LOCATION.job}],
    }
    payload: dict[str, Any] = {
        "repositoriesOrError": {"nodes": [listed]},
        "assetNodes": [{"assetKey": {"path": ["a"]}, "isPartitioned": False}],
        "launchRun": {"run": {"runId": "r-1"}},
        "runOrError": {"status": "QUEUED", "tags": [{"key": "comity/hold", "value": "held"}]},
    }
    with create_short_temp_dir() as directory, run_webserver(respond_with_data(payload)) as (webserver, _):
        arguments = build_launch_arguments(directory)
        for state, status in (("QUEUED", 75), ("FAILURE", 1), ("SUCCESS", 0)):
            payload["runOrError"]["status"] = state
            run_comity(*arguments, "--url", webserver.url, "--wait", 1, status=status)
        run_comity(*arguments, "--url", f"http://127.0.0.1:{find_free_ports(1)[0]}", status=3)


def test_documented_program_launches_run_with_ticket(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (program,) = [
        block
        for block in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
        if "ticket_tags" in block
    ]
    listed = {"name": "r", "location": {"name": "l"}, "jobs": [{"name": "__ASSET_JOB"}]}
    payload: dict[str, Any] = {
        "repositoriesOrError": {"nodes": [listed]},
        "launchRun": {"run": {"runId": "r-1"}},
        "runOrError": {"status": "QUEUED", "tags": []},
    }
    with (
        create_short_temp_dir() as directory,
        run_webserver(respond_with_data(payload)) as (webserver, requests),
    ):
        issue_credential(directory, "agent/a1", "agent", "agent", "partner_export")
        monkeypatch.chdir(directory)
        exec(program.replace("http://127.0.0.1:3000", webserver.url), {})  # noqa: S102  the page's own
    assert capsys.readouterr().out == "r-1 QUEUED\n"
    (sent,) = [body for _, _, body in requests if "comity/ticket" in json.dumps(body)]
    (text,) = re.findall(r'"comity/ticket", "value": "([^"]+)"', json.dumps(sent))
    assert decode_record(base64.b64decode(text)).header.kind == "launch_ticket"


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        ({"__typename": "PythonError", "message": "boom\n  at x"}, "did not launch study: boom$"),
        (
            {"__typename": "RunConfigValidationInvalid", "errors": [{"message": "a"}, {"message": "b"}]},
            "did not launch study: a; b$",
        ),
        ({"__typename": "RunConflict"}, "did not launch study: RunConflict$"),
        (None, "no reason given$"),
    ],
)
def test_failed_launch_raises_descriptive_error(payload: Any, message: str) -> None:
    with (
        run_webserver(respond_with_data({"launchRun": payload})) as (webserver, _),
        pytest.raises(OrchestratorError, match=message),
    ):
        webserver.launch(Launch(LOCATION))


@pytest.mark.parametrize(
    ("status", "body", "message"),
    [
        (500, b"{}", "status 500"),
        (500, b"<title>Oops</title><style>b{}</style><p>No\n disk</p>", "status 500: Oops No disk$"),
        (502, b"<script>x</script>", "status 502: Bad Gateway$"),
        (400, b'{"errors": [{"message": "no such field"}]}', "status 400: no such field$"),
        (401, b"Token expired", "status 401: Token expired \\(if it requires a login .* --header or COMITY"),
        (500, b"x" * 10_000, "status 500: x{297}...$"),
        (200, b"<html>", "did not return a Dagster GraphQL response$"),
        (200, b"<h1>Sign in</h1>", "did not return a Dagster GraphQL response: Sign in$"),
        (200, b'{"errors": [{"message": "no such field"}]}', "no such field$"),
        (200, b"[]", "did not return a Dagster GraphQL response"),
        (200, b"[" * 100_000, "did not return a Dagster GraphQL response"),
        (200, b'{"data": null, "errors": [{"message": "no such field"}]}', "no such field"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_invalid_response_raises_orchestrator_error(status: int, body: bytes, message: str) -> None:
    with (
        run_webserver(lambda _: (status, body)) as (webserver, _),
        pytest.raises(OrchestratorError, match=message),
    ):
        webserver.get_run_state("run")


def test_login_redirect_is_reported_and_not_followed() -> None:
    message = r"status 302: redirected to https://login.example/ \(if it requires a login or token"
    with (
        run_webserver(lambda _: (302, b"")) as (webserver, requests),
        pytest.raises(OrchestratorError, match=message),
    ):
        webserver.get_run_state("run")
    assert len(requests) == 1


@pytest.mark.parametrize(
    ("url", "headers", "message"),
    [
        ("http://me:secret@x", {}, "must not contain a username or password"),
        ("http://x", {"A b": "secret"}, "The header 'A b' contains a character"),
        ("http://x", {"A": "secret\r\nB: c"}, "The header 'A' contains a character"),
        ("http://x", {"A": "secret\u2026"}, "The header 'A' contains a character"),
    ],
)
def test_rejects_invalid_headers_and_url_credentials_without_leaking_secrets(
    url: str, headers: dict[str, str], message: str
) -> None:
    with pytest.raises(ConfigError, match=message) as raised:
        Webserver(url, headers)
    assert "secret" not in str(raised.value)


def test_headers_from_environment_are_merged_with_header_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMITY_DAGSTER_HEADERS", "Dagster-Cloud-Api-Token: user:x\n\nauthorization: old\n")
    payload = {"repositoriesOrError": {"nodes": []}}
    with (
        create_short_temp_dir() as directory,
        run_webserver(respond_with_data(payload)) as (webserver, requests),
    ):
        arguments = (*build_launch_arguments(directory), "--url", webserver.url)
        run_comity(*arguments, "--header", "Authorization: Basic new", status=2)
        _, headers, _ = requests[0]
        assert (headers["Dagster-Cloud-Api-Token"], headers["Authorization"]) == ("user:x", "Basic new")
        failed = run_comity(*arguments, "--header", "secret", status=2)
        assert "is missing its colon" in str(failed)
        assert "secret" not in str(failed)


def test_rejects_oversized_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RESPONSE_BYTES_MAX", 100)
    with (
        run_webserver(respond_with_data("x" * 200)) as (webserver, _),
        pytest.raises(OrchestratorError, match="larger than 100 bytes"),
    ):
        webserver.get_run_state("run")


@pytest.fixture(scope="module")
def scripted_webserver() -> Iterator[tuple[Webserver, list[Any]]]:
    """Answers with what the test has put there last."""
    script: list[Any] = [None]
    with run_webserver(lambda _: (200, json.dumps({"data": script[-1]}).encode())) as (webserver, _):
        yield webserver, script


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 5) | st.text(max_size=5),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(
            st.sampled_from(["runOrError", "status", "tags", "nodes", "key", "value"]), inner, max_size=4
        )
    ),
    max_leaves=10,
)


@pytest.mark.slow
@given(value=st.fixed_dictionaries({"runOrError": JSON, "repositoriesOrError": JSON, "launchRun": JSON}))
def test_arbitrary_responses_raise_only_expected_errors(
    scripted_webserver: tuple[Webserver, list[Any]], value: Any
) -> None:
    webserver, script = scripted_webserver
    script.append(value)
    for call in (
        lambda: webserver.get_run_state("r"),
        lambda: webserver.find("study"),
        lambda: webserver.launch(Launch(LOCATION)),
    ):
        try:
            call()
        except (OrchestratorError, ConfigError):
            continue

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

Answer = Callable[[dict[str, Any]], tuple[int, bytes]]

PAGE = Path(__file__).parents[3] / "docs" / "launch.md"
PLACE = JobLocation("north", "__repository__", "study")


class _Handler(http.server.BaseHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        """Say nothing."""

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        server: Any = self.server
        server.asked.append((self.path, dict(self.headers), body))
        status, data = server.answer(body)
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        if status == 302:
            self.send_header("Location", "https://login.example/?secret=x")
        self.end_headers()
        self.wfile.write(data)


@contextmanager
def webserver(answer: Answer) -> Generator[tuple[Webserver, list[Any]]]:
    server: Any = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Handler)
    server.answer = answer
    server.asked = []
    with serve_in_thread(server):
        headers = {"Authorization": "Bearer x"}
        yield Webserver(f"http://127.0.0.1:{server.server_address[1]}/dagster/", headers), server.asked


def data(value: Any) -> Answer:
    return lambda _: (200, json.dumps({"data": value}).encode())


def locations(*places: JobLocation) -> Answer:
    nodes = [
        {"name": each.repository, "location": {"name": each.location}, "jobs": [{"name": each.job}]}
        for each in places
    ]
    return data({"repositoriesOrError": {"__typename": "RepositoryConnection", "nodes": nodes}})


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
    with webserver(locations(PLACE)) as (web, asked):
        assert web.find("study") == PLACE
        path, headers, _ = asked[0]
        assert (path, headers["Authorization"]) == ("/dagster/graphql", "Bearer x")
        with pytest.raises(ConfigError, match="job 'x' was not found in north"):
            web.find("x", "north")
    with webserver(locations(PLACE, other)) as (web, _):
        with pytest.raises(ConfigError, match=r"north/__repository__, south/__repository__\. Choose one"):
            web.find("study")
        assert web.find("study", location="south") == other


def test_launch_sends_assets_partition_and_tags() -> None:
    answer = data({"launchRun": {"__typename": "LaunchRunSuccess", "run": {"runId": "r-1"}}})
    with webserver(answer) as (web, asked):
        wanted = Launch(PLACE, ("a", "deep/b"), "mon", {"ops": {}}, {"team": "x"})
        assert web.launch(wanted) == "r-1"
        params = asked[0][2]["variables"]["params"]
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
    def answer(body: dict[str, Any]) -> tuple[int, bytes]:
        if "params" in body["variables"]:
            return data({"launchRun": {"run": {"runId": "r-1"}}})(body)
        whole: dict[str, Any] = {"partitionKeysByDimension": []}
        parted = {"partitionKeysByDimension": [{"name": name} for name in dimensions]}
        return data({"assetNodes": [whole, parted]})(body)

    with webserver(answer) as (web, asked):
        web.launch(Launch(PLACE, (), partition))
        tags = asked[-1][2]["variables"]["params"]["executionMetadata"]["tags"]
        found = {each["key"].removeprefix("dagster/partition"): each["value"] for each in tags}
        assert found == {"": partition, **expected}


def assets(keys: Sequence[str] = (), /, **partitioned: bool) -> Answer:
    """Assets x/NAME, of which some have these partitions."""
    nodes = [
        {"assetKey": {"path": ["x", k]}, "isPartitioned": v, "partitionKeys": list(keys) if v else []}
        for k, v in partitioned.items()
    ]

    def answer(body: dict[str, Any]) -> tuple[int, bytes]:
        wanted = body["variables"]["keys"]
        found = [each for each in nodes if wanted is None or each["assetKey"] in wanted]
        return data({"assetNodes": found})(body)

    return answer


def test_rejects_partition_for_unpartitioned_assets() -> None:
    with webserver(assets(a=False)) as (web, asked):
        with pytest.raises(ConfigError, match=r"not partitioned: x/a\. Launch them without --partition"):
            web.require_partition(PLACE, "mon", ["x/a"])
        assert asked[0][2]["variables"]["keys"] == [{"path": ["x", "a"]}]
        with pytest.raises(ConfigError, match="not partitioned: x/a"):
            web.require_partition(PLACE, "mon")
        web.require_partition(PLACE, "", ["x/a"])
    with webserver(assets(["mon"], a=False, b=True)) as (web, _):
        web.require_partition(PLACE, "mon")
        with pytest.raises(ConfigError, match=r"not partitioned: x/a\."):
            web.require_partition(PLACE, "mon", ["x/a", "x/b"])


def test_partitioned_asset_requires_existing_partition() -> None:
    months = [f"2026-{month:02}" for month in range(1, 13)]
    with webserver(assets(months, a=False, b=True)) as (web, _):
        last = r"Latest partitions \(12 in total\): 2026-08, 2026-09, 2026-10, 2026-11, 2026-12\.$"
        for named in ([], ["x/b"]):
            with pytest.raises(ConfigError, match=rf"x/b is partitioned, .*--partition\. {last}"):
                web.require_partition(PLACE, "", named)
            with pytest.raises(ConfigError, match=rf"x/b has no partition '2027-01'\. {last}"):
                web.require_partition(PLACE, "2027-01", named)
            web.require_partition(PLACE, "2026-01", named)
    with (
        webserver(assets([], b=True)) as (web, _),
        pytest.raises(ConfigError, match="Available partitions: none yet"),
    ):
        web.require_partition(PLACE, "")


def issue(place: Path, subject: str, kind: str, held_class: str, asset: str) -> tuple[Path, Path]:
    """Write a key and its credential, under the names that the page uses."""
    key = place / "op.pem"
    credential = place / "me.credential"
    create_key(key)
    wish = CredentialOptions(subject, kind, (held_class,), assets=(asset,), public=get_public_key_path(key))
    credential.write_bytes(
        sign_credential(create_signing_context(create_coalition(place, (NORTH,))[NORTH]), wish)[0].to_bytes()
    )
    return key, credential


def launch_words(place: Path) -> tuple[object, ...]:
    key, credential = issue(place, "operator/me", "person", "data-steward", "a")
    return "launch", "study", "--select", "a", "--key", key, "--credential", credential


@pytest.mark.slow
def test_run_still_held_after_wait_exits_with_status_75() -> None:
    """As with `comity exec`: 75 for what is not decided yet, 1 for what came to nothing."""
    listed = {"name": PLACE.repository, "location": {"name": PLACE.location}, "jobs": [{"name": PLACE.job}]}
    said: dict[str, Any] = {
        "repositoriesOrError": {"nodes": [listed]},
        "assetNodes": [{"assetKey": {"path": ["a"]}, "isPartitioned": False}],
        "launchRun": {"run": {"runId": "r-1"}},
        "runOrError": {"status": "QUEUED", "tags": [{"key": "comity/hold", "value": "held"}]},
    }
    with create_short_temp_dir() as place, webserver(data(said)) as (web, _):
        words = launch_words(place)
        for state, status in (("QUEUED", 75), ("FAILURE", 1), ("SUCCESS", 0)):
            said["runOrError"]["status"] = state
            run_comity(*words, "--url", web.url, "--wait", 1, status=status)
        run_comity(*words, "--url", f"http://127.0.0.1:{find_free_ports(1)[0]}", status=3)


def test_documented_program_launches_run_with_ticket(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (program,) = [
        each
        for each in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
        if "ticket_tags" in each
    ]
    listed = {"name": "r", "location": {"name": "l"}, "jobs": [{"name": "__ASSET_JOB"}]}
    said: dict[str, Any] = {
        "repositoriesOrError": {"nodes": [listed]},
        "launchRun": {"run": {"runId": "r-1"}},
        "runOrError": {"status": "QUEUED", "tags": []},
    }
    with create_short_temp_dir() as place, webserver(data(said)) as (web, asked):
        issue(place, "agent/a1", "agent", "agent", "partner_export")
        monkeypatch.chdir(place)
        exec(program.replace("http://127.0.0.1:3000", web.url), {})  # noqa: S102  the page's own
    assert capsys.readouterr().out == "r-1 QUEUED\n"
    (sent,) = [body for _, _, body in asked if "comity/ticket" in json.dumps(body)]
    (text,) = re.findall(r'"comity/ticket", "value": "([^"]+)"', json.dumps(sent))
    assert decode_record(base64.b64decode(text)).header.kind == "launch_ticket"


@pytest.mark.parametrize(
    ("said", "told"),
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
def test_failed_launch_raises_descriptive_error(said: Any, told: str) -> None:
    with webserver(data({"launchRun": said})) as (web, _), pytest.raises(OrchestratorError, match=told):
        web.launch(Launch(PLACE))


@pytest.mark.parametrize(
    ("status", "body", "told"),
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
def test_invalid_response_raises_orchestrator_error(status: int, body: bytes, told: str) -> None:
    with webserver(lambda _: (status, body)) as (web, _), pytest.raises(OrchestratorError, match=told):
        web.get_run_state("run")


def test_login_redirect_is_reported_and_not_followed() -> None:
    told = r"status 302: redirected to https://login.example/ \(if it requires a login or token"
    with webserver(lambda _: (302, b"")) as (web, asked), pytest.raises(OrchestratorError, match=told):
        web.get_run_state("run")
    assert len(asked) == 1


@pytest.mark.parametrize(
    ("url", "headers", "told"),
    [
        ("http://me:secret@x", {}, "must not contain a username or password"),
        ("http://x", {"A b": "secret"}, "The header 'A b' contains a character"),
        ("http://x", {"A": "secret\r\nB: c"}, "The header 'A' contains a character"),
        ("http://x", {"A": "secret\u2026"}, "The header 'A' contains a character"),
    ],
)
def test_rejects_invalid_headers_and_url_credentials_without_leaking_secrets(
    url: str, headers: dict[str, str], told: str
) -> None:
    with pytest.raises(ConfigError, match=told) as raised:
        Webserver(url, headers)
    assert "secret" not in str(raised.value)


def test_headers_from_environment_are_merged_with_header_option(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COMITY_DAGSTER_HEADERS", "Dagster-Cloud-Api-Token: user:x\n\nauthorization: old\n")
    said = {"repositoriesOrError": {"nodes": []}}
    with create_short_temp_dir() as place, webserver(data(said)) as (web, asked):
        words = (*launch_words(place), "--url", web.url)
        run_comity(*words, "--header", "Authorization: Basic new", status=2)
        _, headers, _ = asked[0]
        assert (headers["Dagster-Cloud-Api-Token"], headers["Authorization"]) == ("user:x", "Basic new")
        failed = run_comity(*words, "--header", "secret", status=2)
        assert "is missing its colon" in str(failed)
        assert "secret" not in str(failed)


def test_rejects_oversized_response(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "RESPONSE_BYTES_MAX", 100)
    with (
        webserver(data("x" * 200)) as (web, _),
        pytest.raises(OrchestratorError, match="larger than 100 bytes"),
    ):
        web.get_run_state("run")


@pytest.fixture(scope="module")
def scripted() -> Iterator[tuple[Webserver, list[Any]]]:
    """Answers with what the test has put there last."""
    script: list[Any] = [None]
    with webserver(lambda _: (200, json.dumps({"data": script[-1]}).encode())) as (web, _):
        yield web, script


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
    scripted: tuple[Webserver, list[Any]], value: Any
) -> None:
    web, script = scripted
    script.append(value)
    for ask in (lambda: web.get_run_state("r"), lambda: web.find("study"), lambda: web.launch(Launch(PLACE))):
        try:
            ask()
        except (OrchestratorError, ConfigError):
            continue

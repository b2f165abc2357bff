"""The GraphQL client for `comity launch`, which finds a job, checks a partition, and launches a run.

The client limits the size of the Dagster webserver's responses and turns errors into readable messages. It doesn't
import Dagster, so launching a run requires only a key, a credential, and the webserver's URL.
"""

from __future__ import annotations

import json
import re
import urllib.parse
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from html.parser import HTMLParser
from http import HTTPStatus
from typing import Any, Final, cast

import msgspec

from comity.libraries.os_utils.outgoing_http import HttpResponse, HttpRoute
from comity.node.launching.ticket_tags import TICKET_TAG, build_ticket_tags
from comity.protocol.errors import ComityError, ConfigError
from comity.protocol.serialization.name_escaping import split_asset_name

__all__ = [
    "FINISHED_STATUSES",
    "PARTITION_TAG",
    "RESPONSE_BYTES_MAX",
    "TICKET_TAG",
    "TIMEOUT_S",
    "JobLocation",
    "Launch",
    "OrchestratorError",
    "OrchestratorUnreachableError",
    "RunState",
    "Webserver",
    "build_ticket_tags",
]

RESPONSE_BYTES_MAX: Final = 16 * 1_048_576
"""Maximum size of one response. It is large enough for the list of all jobs in a large workspace."""
TIMEOUT_S: Final = 30.0
MESSAGE_LENGTH_MAX: Final = 300
"""Maximum number of characters shown from an error page or message."""
PARTITIONS_SHOWN: Final = 5
"""Number of partitions listed in an error message. The latest are shown, because users most often want those."""
PARTITION_TAG: Final = "dagster/partition"

PAGE_BYTES_MAX: Final = 16_384
"""Number of bytes of an HTML page that are parsed to extract its text."""
LOGIN_HINT: Final = "if it requires a login or token, pass a header with --header or COMITY_DAGSTER_HEADERS"
_LOGIN_STATUSES: Final = frozenset({301, 302, 303, 307, 308, 401, 403})
_HEADER_NAME: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_HEADER_VALUE: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")

FINISHED_STATUSES: Final = frozenset({"SUCCESS", "FAILURE", "CANCELED"})


class OrchestratorError(ComityError):
    """The Dagster webserver did not respond or did not launch the run. Dagster's message is included, if any."""


class OrchestratorUnreachableError(OrchestratorError):
    """The Dagster webserver didn't respond at all."""

    retryable = True


@dataclass(frozen=True, slots=True)
class JobLocation:
    """A job's code location and repository."""

    location: str
    repository: str
    job: str


@dataclass(frozen=True, slots=True)
class Launch:
    """A run to launch, with its job, asset selection, partition, and tags."""

    place: JobLocation
    assets: Sequence[str] = ()
    partition: str = ""
    config: Mapping[str, Any] = field(default_factory=dict[str, Any])
    tags: Mapping[str, str] = field(default_factory=dict[str, str])


@dataclass(frozen=True, slots=True)
class RunState:
    """A run's Dagster status and tags."""

    run: str
    status: str
    tags: Mapping[str, str]

    @property
    def ended(self) -> bool:
        return self.status in FINISHED_STATUSES


class _NamedNode(msgspec.Struct):
    name: str


class _Repository(msgspec.Struct):
    name: str
    location: _NamedNode
    jobs: list[_NamedNode]


class _Repositories(msgspec.Struct):
    nodes: list[_Repository]


class _AssetKey(msgspec.Struct):
    path: list[str]


class _Asset(msgspec.Struct):
    assetKey: _AssetKey  # noqa: N815  Dagster's name
    isPartitioned: bool  # noqa: N815


class _PartitionKeys(msgspec.Struct):
    partitionKeys: list[str]  # noqa: N815  Dagster's name


class _Dimensions(msgspec.Struct):
    partitionKeysByDimension: list[_NamedNode]  # noqa: N815  Dagster's name


class _RunId(msgspec.Struct):
    runId: str  # noqa: N815  Dagster's name


class _LaunchResult(msgspec.Struct):
    run: _RunId


class _Tag(msgspec.Struct):
    key: str
    value: str


class _Run(msgspec.Struct):
    status: str
    tags: list[_Tag]


@dataclass(frozen=True, slots=True)
class Webserver:
    """A client for the Dagster webserver at a URL such as `http://127.0.0.1:3000`.

    ```python
    webserver = Webserver("http://127.0.0.1:3000")
    run = webserver.launch(Launch(webserver.find("__ASSET_JOB"), assets=("partner_export",)))
    print(webserver.get_run_state(run).status)
    ```

    `headers` are sent with every request. The client uses the proxy configured in the environment, such as in
    `HTTPS_PROXY`.

    Raises:
        ConfigError: The URL or a header is invalid.
    """

    url: str
    headers: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)

    def __post_init__(self) -> None:
        parts = urllib.parse.urlsplit(self.url)
        if parts.scheme not in ("http", "https") or not parts.hostname or parts.query or parts.fragment:
            raise ConfigError(
                f"Invalid webserver URL {self.url[:200]!r}. Expected the format http://HOST:PORT."
            )
        if parts.username is not None:
            raise ConfigError(
                "The webserver URL must not contain a username or password. Pass credentials in a header"
                " instead."
            )
        for name, value in self.headers.items():
            # The value may be a secret, so leave it out of the message.
            if not _HEADER_NAME.fullmatch(name) or not _HEADER_VALUE.fullmatch(value):
                raise ConfigError(
                    f"The header {name[:80]!r} contains a character that is not allowed in HTTP headers."
                )

    def find(self, job: str, location: str = "", repository: str = "") -> JobLocation:
        """Find the code location and repository that contain a job.

        Raises:
            ConfigError: The job was not found, or was found in more than one repository.
            OrchestratorError: The webserver didn't respond.
        """
        result = self.ask(_REPOSITORIES, {}).get("repositoriesOrError")
        listed = self._parse_response(result, _Repositories, "did not return its code locations")
        matches: list[JobLocation] = []
        for node in listed.nodes:
            place = JobLocation(node.location.name, node.name, job)
            is_match = location in ("", place.location) and repository in ("", place.repository)
            if is_match and any(candidate.name == job for candidate in node.jobs):
                matches.append(place)
        if not matches:
            where = "/".join(filter(None, (location, repository)))
            within = f" in {where}" if where else ""
            raise ConfigError(f"The job {job!r} was not found{within} at {self.url}.")
        if len(matches) > 1:
            where = ", ".join(f"{place.location}/{place.repository}" for place in matches[:8])
            raise ConfigError(
                f"The job {job!r} exists in more than one place: {where}. Choose one with --location and"
                " --repository."
            )
        return matches[0]

    def require_partition(self, place: JobLocation, partition: str, assets: Sequence[str] = ()) -> None:
        """Check that a partition key is valid for the selected assets, before a run is launched.

        If `partition` is empty, the assets must be unpartitioned. Otherwise, they must all have that partition. If
        `assets` is empty, the whole job is checked, and a partition is accepted even if some of the job's assets are
        unpartitioned.

        The check prevents two later failures:

        - If a launch ticket names a partition, the members refuse to let it materialize an unpartitioned asset.
        - If a partitioned asset is launched without a partition, Dagster fails midway through the run.

        Raises:
            ConfigError: The assets are unpartitioned, don't have this partition, or require a partition.
            OrchestratorError: The webserver didn't respond.
        """
        job = _build_job_selector(place)
        result = self.ask(_ASSETS, {"job": job, "keys": _to_asset_key_inputs(assets)}).get("assetNodes")
        listed = self._parse_response(result, list[_Asset], f"did not return the assets of {place.job}")
        unpartitioned = ["/".join(asset.assetKey.path) for asset in listed if not asset.isPartitioned]
        if partition and unpartitioned and (assets or len(unpartitioned) == len(listed)):
            raise ConfigError(
                f"These assets are not partitioned: {', '.join(unpartitioned[:8])}. Launch them without --partition."
            )
        # In Dagster, all partitioned assets in a run have the same partitions, so checking one asset is enough.
        path = next((asset.assetKey.path for asset in listed if asset.isPartitioned), None)
        if path is None:
            return
        keys = self.ask(_PARTITIONS, {"job": job, "keys": [{"path": path}]}).get("assetNodes")
        partitioned = self._parse_response(
            keys, list[_PartitionKeys], f"did not return the partitions of {'/'.join(path)}"
        )
        known = [key for asset in partitioned for key in asset.partitionKeys]
        if partition in known:
            return
        latest_keys = ", ".join(known[-PARTITIONS_SHOWN:]) or "none yet"
        partitions_hint = (
            f"Latest partitions ({len(known)} in total): {latest_keys}"
            if len(known) > PARTITIONS_SHOWN
            else f"Available partitions: {latest_keys}"
        )
        if partition:
            raise ConfigError(f"{'/'.join(path)} has no partition {partition!r}. {partitions_hint}.")
        raise ConfigError(
            f"{'/'.join(path)} is partitioned, so you must specify --partition. {partitions_hint}."
        )

    def launch(self, wanted: Launch) -> str:
        """Launch a run and return its ID.

        Raises:
            OrchestratorError: The webserver didn't respond, or didn't launch the run.
        """
        tags = dict(wanted.tags)
        if wanted.partition:
            tags |= {PARTITION_TAG: wanted.partition, **self._build_dimension_tags(wanted)}
        selector: dict[str, Any] = {
            "repositoryLocationName": wanted.place.location,
            "repositoryName": wanted.place.repository,
            "jobName": wanted.place.job,
        }
        if wanted.assets:
            selector["assetSelection"] = _to_asset_key_inputs(wanted.assets)
        params = {
            "selector": selector,
            "mode": "default",
            "runConfigData": dict(wanted.config),
            "executionMetadata": {"tags": [{"key": k, "value": v} for k, v in sorted(tags.items())]},
        }
        result = self.ask(_LAUNCH, {"params": params}).get("launchRun")
        return self._parse_response(result, _LaunchResult, f"did not launch {wanted.place.job}").run.runId

    def _build_dimension_tags(self, launch: Launch) -> dict[str, str]:
        """Return the run tags that give the key of each dimension of a multidimensional partition.

        Without these tags, Dagster passes the partition key to the asset function as a plain string.
        """
        keys = launch.partition.split("|")
        if len(keys) == 1:
            return {}
        job = _build_job_selector(launch.place)
        result = self.ask(_DIMENSIONS, {"job": job, "keys": _to_asset_key_inputs(launch.assets)}).get(
            "assetNodes"
        )
        for asset in self._parse_response(
            result, list[_Dimensions], f"did not return the partitions of {launch.place.job}"
        ):
            # Dagster lists the dimensions in the order that they appear in a key, and doesn't allow "|" in a
            # dimension's key.
            names = [dimension.name for dimension in asset.partitionKeysByDimension]
            if len(names) > 1 and len(names) == len(keys):
                return {f"{PARTITION_TAG}/{name}": key for name, key in zip(names, keys, strict=True)}
        return {}

    def get_run_state(self, run: str) -> RunState:
        """Get a run's status and tags.

        Raises:
            OrchestratorError: The webserver didn't respond, or the run was not found.
        """
        result = self.ask(_RUN, {"run": run}).get("runOrError")
        state = self._parse_response(result, _Run, f"could not find run {run}")
        return RunState(run, state.status, {tag.key: tag.value for tag in state.tags})

    def ask(self, query: str, variables: Mapping[str, Any]) -> dict[str, Any]:
        """Send a GraphQL query and return the `data` field of the response.

        Raises:
            OrchestratorError: The webserver didn't respond, or its response is invalid.
        """
        data = self._post(json.dumps({"query": query, "variables": variables}).encode())
        result = _parse_json_object(data)
        if "data" not in result and "errors" not in result:
            page_text = _extract_page_text(data)
            raise OrchestratorError(
                f"{self.url} did not return a Dagster GraphQL response"
                + (f": {page_text}" if page_text else "")
            )
        fields = result.get("data")
        if not isinstance(fields, dict):
            raise OrchestratorError(f"{self.url}: {_extract_error_message(result)}")
        return cast("dict[str, Any]", fields)

    def _parse_response[T](self, result: object, schema: type[T], failure_text: str) -> T:
        try:
            return msgspec.convert(result, schema)
        except (msgspec.ValidationError, RecursionError) as exc:
            raise OrchestratorError(f"{self.url} {failure_text}: {_extract_error_message(result)}") from exc

    def _post(self, body: bytes) -> bytes:
        parts = urllib.parse.urlsplit(self.url)
        route = HttpRoute(parts._replace(path=f"{parts.path.rstrip('/')}/graphql"))
        headers = {name: value.strip() for name, value in self.headers.items()}
        headers["Content-Type"] = "application/json"
        try:
            response = route.send(headers, body, TIMEOUT_S, RESPONSE_BYTES_MAX + 1)
        except ConnectionError as exc:
            message = f"Cannot reach the Dagster webserver at {self.url}{route}: {exc}"
            raise OrchestratorUnreachableError(message) from exc
        if response.status != HTTPStatus.OK:
            raise OrchestratorError(f"{self.url}{route} {_describe_http_error(response)}")
        if len(response.body) > RESPONSE_BYTES_MAX:
            raise OrchestratorError(
                f"The response from {self.url} is larger than {RESPONSE_BYTES_MAX} bytes."
            )
        return response.body


def _build_job_selector(place: JobLocation) -> dict[str, str]:
    return {
        "repositoryLocationName": place.location,
        "repositoryName": place.repository,
        "pipelineName": place.job,
    }


def _to_asset_key_inputs(assets: Sequence[str]) -> list[dict[str, list[str]]] | None:
    """Convert asset names to Dagster's GraphQL asset keys, or return `None` to select all of the job's assets."""
    return [{"path": list(split_asset_name(name))} for name in assets] or None


def _parse_json_object(data: bytes) -> dict[str, Any]:
    """Parse a response body as a JSON object, or return an empty dict if it isn't one."""
    try:
        result: Any = json.loads(data)
    except (ValueError, RecursionError):
        return {}
    return cast("dict[str, Any]", result) if isinstance(result, dict) else {}


def _describe_http_error(response: HttpResponse) -> str:
    status = f"returned status {response.status}"
    redirect_url = response.headers.get("Location", "")
    if HTTPStatus.MULTIPLE_CHOICES <= response.status < HTTPStatus.BAD_REQUEST and redirect_url:
        # Drop the query string, because in a login URL it may contain a secret.
        detail = f"redirected to {redirect_url.partition('?')[0][:MESSAGE_LENGTH_MAX]}"
    else:
        result = _parse_json_object(response.body)
        detail = (
            _extract_error_message(result)
            if result
            else _extract_page_text(response.body) or response.reason[:MESSAGE_LENGTH_MAX]
        )
    return f"{status}: {detail}" + (f" ({LOGIN_HINT})" if response.status in _LOGIN_STATUSES else "")


class _VisibleTextParser(HTMLParser):
    def __init__(self) -> None:
        super().__init__()
        self.tokens: list[str] = []
        self._hidden_tag = ""

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        del attrs
        self._hidden_tag = self._hidden_tag or (tag if tag in ("script", "style") else "")

    def handle_endtag(self, tag: str) -> None:
        self._hidden_tag = "" if tag == self._hidden_tag else self._hidden_tag

    def handle_data(self, data: str) -> None:
        if not self._hidden_tag:
            self.tokens += data.split()


def _extract_page_text(page: bytes) -> str:
    """Return the beginning of an HTML page's visible text."""
    parser = _VisibleTextParser()
    parser.feed(page[:PAGE_BYTES_MAX].decode(errors="replace"))
    parser.close()
    text = " ".join(parser.tokens)
    return text if len(text) <= MESSAGE_LENGTH_MAX else f"{text[: MESSAGE_LENGTH_MAX - 3]}..."


def _extract_error_message(result: object) -> str:
    """Return the message of a Dagster error, without its stack trace."""
    if not isinstance(result, dict):
        return "no reason given"
    fields = cast("dict[str, object]", result)
    listed = fields.get("errors")
    if isinstance(listed, list) and listed:
        return "; ".join(_extract_error_message(error) for error in cast("list[object]", listed)[:4])
    text = fields.get("message") or fields.get("__typename")
    return text.strip()[:500].partition("\n")[0] if isinstance(text, str) else "no reason given"


_REPOSITORIES: Final = """query { repositoriesOrError { __typename
  ... on RepositoryConnection { nodes { name location { name } jobs { name } } }
  ... on PythonError { message } } }"""
_ASSETS: Final = """query($job: PipelineSelector, $keys: [AssetKeyInput!]) {
  assetNodes(pipeline: $job, assetKeys: $keys) { assetKey { path } isPartitioned } }"""
_PARTITIONS: Final = """query($job: PipelineSelector, $keys: [AssetKeyInput!]) {
  assetNodes(pipeline: $job, assetKeys: $keys) { partitionKeys } }"""
_DIMENSIONS: Final = """query($job: PipelineSelector, $keys: [AssetKeyInput!]) {
  assetNodes(pipeline: $job, assetKeys: $keys) { partitionKeysByDimension { name } } }"""
_LAUNCH: Final = """mutation($params: ExecutionParams!) { launchRun(executionParams: $params) { __typename
  ... on LaunchRunSuccess { run { runId } }
  ... on PythonError { message }
  ... on InvalidSubsetError { message }
  ... on PipelineNotFoundError { message }
  ... on UnauthorizedError { message }
  ... on RunConfigValidationInvalid { errors { message } } } }"""
_RUN: Final = """query($run: ID!) { runOrError(runId: $run) { __typename
  ... on Run { runId status tags { key value } }
  ... on RunNotFoundError { message }
  ... on PythonError { message } } }"""

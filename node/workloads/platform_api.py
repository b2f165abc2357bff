"""Sends requests to a workload's token issuer and Kubernetes API server. Every call blocks on the network."""

from __future__ import annotations

from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from comity.libraries.os_utils.outgoing_http import send_http_request
from comity.node.client.platform_tokens import read_token_file
from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.address import validate_webhook_url
from comity.node.node_dir.worker_tokens import TokenIssuer
from comity.protocol.errors import ComityError, ConfigError

TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 4 * 1_048_576
"""The maximum size of a response, which exceeds the largest object that Kubernetes stores by default."""


class PlatformError(ComityError):
    """An issuer or API server returned no usable response. `status` is the HTTP status, or 0 if there was none."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


def build_rejection(message: str, hint: str = "") -> RequestRefusedError:
    """Build the error for a platform token that the node won't accept, however often the caller retries."""
    hint = hint or "To see which workloads are trusted, run `comity worker list` on the node's machine."
    return RequestRefusedError("token_wrong", message, 401, hint)


def build_retryable_error(message: str) -> RequestRefusedError:
    """Build the error for a platform token that the node can't check at the moment."""
    hint = "Try again. If the problem persists, run `comity node doctor` on the node's machine."
    return RequestRefusedError("workload_unverified", message, 503, hint)


def fetch_json[T](url: str, response_type: type[T], ca_file: str = "", token_file: str = "") -> T:
    """Fetch and decode a JSON document, without following redirects.

    Raises:
        PlatformError: if the URL or a file is unusable, the request fails, or the response has another type.
    """
    # Kubernetes serves its keys only under their specific media type.
    headers = {"Accept": "application/json, application/jwk-set+json"}
    try:
        if token_file:
            headers["Authorization"] = f"Bearer {read_token_file(Path(token_file))}"
        status, data = send_http_request(
            urlsplit(validate_webhook_url(url)), headers, None, TIMEOUT_S, RESPONSE_BYTES_MAX, ca_file
        )
    except (ConnectionError, ConfigError) as exc:
        raise PlatformError(str(exc)) from exc
    except ValueError as exc:
        raise PlatformError(f"Invalid URL {url!r:.200}: {exc}") from exc
    if status != HTTPStatus.OK:
        raise PlatformError(f"{url} returned HTTP {status}.", status)
    try:
        return msgspec.json.decode(data, type=response_type)
    except (msgspec.DecodeError, ValueError, RecursionError) as exc:
        raise PlatformError(f"{url} did not return the expected JSON document.") from exc


def fetch_from_api_server[T](issuer: TokenIssuer, path: str, response_type: type[T]) -> T:
    """Fetch a JSON document from a Kubernetes API server, which is the only server that gets the node's own token."""
    url = issuer.api_server.rstrip("/") + path
    return fetch_json(url, response_type, issuer.ca_file, issuer.api_token_file)

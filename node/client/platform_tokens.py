"""Gets the current token for a worker whose `COMITY_TOKEN` refers to a file or to GitHub Actions."""

from __future__ import annotations

import base64
import os
import re
import time
from http import HTTPStatus
from pathlib import Path
from typing import Final
from urllib.parse import urlencode, urlsplit

import msgspec

from comity.node.client.node_errors import InvalidTokenError, WorkloadUnverifiedError
from comity.protocol.errors import ConfigError

FILE_PREFIX: Final = "file:"
"""In `COMITY_TOKEN`, precedes the path of a file that contains the token. The file is read for every request."""
GITHUB_PREFIX: Final = "github:"
"""In `COMITY_TOKEN`, precedes the audience for which to request a GitHub Actions job's token."""
TOKEN_BYTES_MAX: Final = 16_384
GITHUB_TIMEOUT_S: Final = 10.0
RENEWAL_MARGIN_S: Final = 120
"""How long before its expiry a job's token is replaced."""
CLOCK_SKEW_S: Final = 30
"""How far the node's clock may be ahead of the worker's when it rejects a token as expired."""
_TOKEN: Final = re.compile(rf"[!-~]{{1,{TOKEN_BYTES_MAX}}}")


class _GitHubResponse(msgspec.Struct, frozen=True):
    value: str


class _Expiry(msgspec.Struct, frozen=True):
    exp: float


_github_tokens: Final[dict[str, tuple[str, float]]] = {}
"""The latest token and its expiry time, by the URL that returned it."""


def resolve_token(setting: str) -> str:
    """Return the bearer token to send now, given a token or a reference to one.

    Raises:
        `InvalidTokenError`: if the file is unusable, or the job may not request a token.
        `WorkloadUnverifiedError`: if GitHub is temporarily unable to issue a token.
    """
    try:
        if setting.startswith(FILE_PREFIX):
            return read_token_file(Path(setting.removeprefix(FILE_PREFIX)))
        if setting.startswith(GITHUB_PREFIX):
            return _get_github_token(setting.removeprefix(GITHUB_PREFIX))
    except ConfigError as exc:
        raise InvalidTokenError(
            str(exc), hint="See docs/node-reference.md#workload-identity for how to set COMITY_TOKEN."
        ) from exc
    return setting


def is_awaiting_renewal(setting: str, token: str) -> bool:
    """Check whether a rejected token has expired, and came from a file that its platform may still replace."""
    try:
        expires_at = decode_token_part(token, 1, _Expiry).exp
    except ValueError:
        return False
    return setting.startswith(FILE_PREFIX) and expires_at <= time.time() + CLOCK_SKEW_S


def read_token_file(path: Path) -> str:
    """Read a bearer token from a file, or raise `ConfigError`."""
    try:
        with path.open("rb") as file:
            token = file.read(2 * TOKEN_BYTES_MAX).decode("utf-8-sig", errors="replace").strip()
    except OSError as exc:
        raise ConfigError(f"Cannot read the token file {path}: {exc.strerror}.") from exc
    if not _TOKEN.fullmatch(token):
        raise ConfigError(
            f"{path} must contain one token of up to {TOKEN_BYTES_MAX} ASCII characters, without spaces."
        )
    return token


def decode_token_part[T](token: str, index: int, part_type: type[T]) -> T:
    """Decode a JSON Web Token's header (0) or claims (1) without verifying them, or raise `ValueError`."""
    try:
        return msgspec.json.decode(base64.urlsafe_b64decode(token.split(".")[index] + "=="), type=part_type)
    except msgspec.ValidationError as exc:
        raise ValueError(str(exc)) from exc
    except (msgspec.DecodeError, ValueError, IndexError, RecursionError) as exc:
        raise ValueError("it is not base64-encoded JSON") from exc


def _get_github_token(audience: str) -> str:
    url, secret = (os.environ.get(f"ACTIONS_ID_TOKEN_REQUEST_{name}", "") for name in ("URL", "TOKEN"))
    if not (url.startswith(("https://", "http://")) and secret):
        raise ConfigError(
            "This process can't request a token from GitHub Actions. Give the job the permission"
            " `id-token: write`."
        )
    url += ("&" if "?" in url else "?") + urlencode({"audience": audience})
    token, expires_at = _github_tokens.get(url, ("", 0.0))
    if time.time() >= expires_at - RENEWAL_MARGIN_S:
        token, _ = _github_tokens[url] = _fetch_github_token(url, secret)
    return token


def _fetch_github_token(url: str, secret: str) -> tuple[str, float]:
    from comity.libraries.os_utils.outgoing_http import send_http_request

    try:
        status, data = send_http_request(
            urlsplit(url), {"Authorization": f"Bearer {secret}"}, None, GITHUB_TIMEOUT_S, 2 * TOKEN_BYTES_MAX
        )
        if status == HTTPStatus.OK:
            token = msgspec.json.decode(data, type=_GitHubResponse).value
            return token, decode_token_part(token, 1, _Expiry).exp
    except (ConnectionError, msgspec.DecodeError, ValueError) as exc:
        raise WorkloadUnverifiedError(f"GitHub Actions did not issue a token: {exc}") from exc
    message = f"GitHub Actions returned HTTP {status} instead of a token."
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
        raise ConfigError(message)
    raise WorkloadUnverifiedError(message)

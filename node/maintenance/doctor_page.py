"""The doctor's checks of the web page: whether browsers reach it through the proxy, and can log in."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from http import HTTPStatus
from typing import Any, Final, cast
from urllib.parse import urlsplit

from comity.node.home.oidc_client import Provider, ProviderError
from comity.node.host.outgoing_http import route_to
from comity.node.maintenance.doctor_findings import DoctorFinding, Examination, not_tried, ok, warning, wrong
from comity.protocol.errors import ConfigError

TIMEOUT_S: Final = 5.0
ANSWER_BYTES_MAX: Final = 4_096
"""Bytes of an answer that are read. The page's refusals have a few hundred."""
_PATH: Final = "/api/people"
"""Without a session, only the page of a node answers it with `session_ended`."""


def page(examined: Examination) -> list[DoctorFinding]:
    """Ask for the page as a browser does, at the address that the settings state."""
    config = examined.config
    if config is None:
        return [not_tried("page", "it needs valid settings")]
    if not config.page_listen:
        return [ok("page", "the node serves no web page: `listen` under [page] is not set")]
    if not config.page_address:
        return [ok("page", f"only this machine reaches it, at {config.page_listen}")]
    if not examined.runs:
        return [not_tried("page", "it needs a running node")]
    problem = _problem(config.page_address, config.page_listen)
    if problem:
        command = f"comity config check --home {examined.home.word}"
        return [warning("page", f"{config.page_address}: {problem}", command)]
    return [ok("page", f"browsers reach it at {config.page_address}")]


def login(examined: Examination) -> list[DoctorFinding]:
    """Ask the provider that the settings name, as the page does."""
    config = examined.config
    if config is None:
        return [not_tried("login", "it needs valid settings")]
    if not config.login_issuer:
        return [ok("login", "only links of `comity page` log in: `issuer` under [login] is not set")]
    try:
        Provider(examined.home.path, config).try_client()
    except ConfigError as exc:
        return [wrong("login", exc)]
    except ProviderError as exc:
        return [warning("login", f"only links of `comity page` log in now: {exc}")]
    else:
        text = f"a disabled person loses the page within {config.login_recheck_s} s"
        return [ok("login", f"{config.login_issuer} answers; {text}")]


def _problem(address: str, listen: str) -> str:
    """Return why a browser does not reach the page; empty if it does."""
    try:
        status, refusal = _request_page(address)
    except ssl.SSLCertVerificationError as exc:
        return f"this machine does not trust the certificate: {exc.verify_message}"
    except socket.gaierror:
        return "this host name has no address here"
    except (OSError, http.client.HTTPException, ConfigError) as exc:
        return f"nothing answers there: {exc}"
    if refusal.get("code") == "session_ended":
        return ""
    if refusal.get("code") == "host_wrong":
        return f"{refusal.get('message')}. {refusal.get('hint')}"
    if status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT):
        return f"the proxy answers {status}: it does not reach {listen}"
    return f"something other than this node's page answers there, with status {status}"


def _request_page(address: str) -> tuple[int, dict[str, Any]]:
    """Return the status of an answer, and the problem in it; empty if it has none.

    Raises:
        OSError, HTTPException, ConfigError: nobody answers.
    """
    route = route_to(urlsplit(address + _PATH), TIMEOUT_S)
    try:
        route.connection.request("GET", route.target, headers={"Origin": address})
        answer = route.connection.getresponse()
        data = answer.read(ANSWER_BYTES_MAX)
    finally:
        route.connection.close()
    try:
        body: Any = json.loads(data)
    except ValueError:
        body = None
    return answer.status, cast("dict[str, Any]", body) if isinstance(body, dict) else {}

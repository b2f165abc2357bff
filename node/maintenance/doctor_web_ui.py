"""The doctor's checks of the web UI: whether browsers can reach it through the proxy and log in."""

from __future__ import annotations

import json
from http import HTTPStatus
from typing import Any, Final, cast
from urllib.parse import urlsplit

from comity.libraries.os_utils.outgoing_http import HttpRoute
from comity.node.maintenance.doctor_findings import (
    DoctorContext,
    DoctorFinding,
    build_error_finding,
    build_ok_finding,
    build_skipped_finding,
    build_warning_finding,
)
from comity.node.node_dir.address import is_network_address
from comity.node.node_dir.oidc_client import OidcProvider, ProviderError
from comity.protocol.errors import ConfigError

TIMEOUT_S: Final = 5.0
RESPONSE_BYTES_MAX: Final = 4_096
"""Number of bytes read from a response. The web UI's error responses are only a few hundred bytes."""
_PROBE_PATH: Final = "/api/people"
"""Without a session, only a node's web UI responds to this path with `session_ended`."""


def check_web_ui(context: DoctorContext) -> list[DoctorFinding]:
    """Check that the web UI is reachable at its configured address by requesting it as a browser would."""
    config = context.config
    if config is None:
        return [build_skipped_finding("page", "Requires valid settings.")]
    if not config.page_listen:
        return [build_ok_finding("page", "The web UI is disabled, because `listen` is not set under [page].")]
    if not config.page_address:
        return [
            build_ok_finding(
                "page", f"The web UI is reachable only from this machine, at {config.page_listen}."
            )
        ]
    if not context.is_responding:
        return [build_skipped_finding("page", "Requires a running node.")]
    problem = _diagnose_web_ui(config.page_address, config.page_listen)
    if problem:
        command = f"comity config check --home {context.home.quoted_path}"
        return [build_warning_finding("page", f"{config.page_address}: {problem}", command)]
    text = f"The web UI is reachable at {config.page_address}"
    if is_network_address(config.page_listen):
        text += f". Traffic to {config.page_listen} is unencrypted, so allow only the proxy to connect to it."
    return [build_ok_finding("page", text)]


def check_login_provider(context: DoctorContext) -> list[DoctorFinding]:
    """Check the configured login provider by contacting it in the same way as the web UI."""
    config = context.config
    if config is None:
        return [build_skipped_finding("login", "Requires valid settings.")]
    if not config.login_issuer:
        return [
            build_ok_finding(
                "login",
                "Users can log in only with links from `comity page`, because `issuer` is not set under"
                " [login].",
            )
        ]
    try:
        OidcProvider(context.home.path, config).check_client_config()
    except ConfigError as exc:
        return [build_error_finding("login", exc)]
    except ProviderError as exc:
        return [
            build_warning_finding(
                "login", f"Users can currently log in only with links from `comity page`: {exc}"
            )
        ]
    else:
        text = (
            "Users who are disabled at the provider lose access to the web UI within"
            f" {config.login_recheck_s} seconds, if the provider rejects their refresh tokens."
        )
        return [build_ok_finding("login", f"The login provider {config.login_issuer} is responding. {text}")]


def _diagnose_web_ui(address: str, listen: str) -> str:
    """Return why a browser can't reach the web UI, or an empty string if it can."""
    try:
        status, error_body = _probe_web_ui(address)
    except (ConnectionError, ConfigError) as exc:
        return f"no response: {exc}"
    if error_body.get("code") == "session_ended":
        return ""
    if error_body.get("code") == "host_wrong":
        return f"{str(error_body.get('message')).removesuffix('.')}. {error_body.get('hint')}"
    if status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT):
        return f"the reverse proxy returned HTTP {status} because it can't reach {listen}"
    return f"the response (HTTP {status}) did not come from this node's web UI"


def _probe_web_ui(address: str) -> tuple[int, dict[str, Any]]:
    """Send a request without a session to the web UI, and return the HTTP status and the JSON error body.

    The body is an empty dict if the response isn't a JSON object. If there is no response, this raises
    `ConnectionError` or `ConfigError`.
    """
    route = HttpRoute(urlsplit(address + _PROBE_PATH))
    response = route.send({"Origin": address}, None, TIMEOUT_S, RESPONSE_BYTES_MAX)
    try:
        body: Any = json.loads(response.body)
    except ValueError:
        body = None
    return response.status, cast("dict[str, Any]", body) if isinstance(body, dict) else {}

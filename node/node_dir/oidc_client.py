"""Calls the OpenID Connect provider of `[login]`, checks ID tokens, and admits people by subject or group.

The page and the doctor use it. `joserfc` checks the ID tokens.
Every call waits for the network, so a running node makes it in a thread. No message quotes a token or a secret.
"""

from __future__ import annotations

import base64
import http.client
import socket
import threading
from dataclasses import dataclass, field
from http import HTTPStatus
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from comity import __version__
from comity.node.node_dir.address import validate_webhook_url
from comity.node.node_dir.config import GOOGLE_ISSUER, Config
from comity.node.node_dir.secret_files import read_bearer_token
from comity.node.os_utils.outgoing_http import build_http_route, shut_down_sockets
from comity.protocol.errors import ComityError, ConfigError

T = TypeVar("T")

REDIRECT_PATH: Final = "/login"
"""The path of the page to which the provider sends a browser back."""
TIMEOUT_S: Final = 10.0
"""Seconds for one request with its whole answer. A person waits for it."""
RESPONSE_BYTES_MAX: Final = 262_144
"""Bytes of one answer. A set of keys with certificates, or a token with 200 groups, has a tenth of that."""
LEEWAY_S: Final = 60
"""Seconds by which the clocks of node and provider may differ."""
ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")


class ProviderError(ComityError):
    """The provider gives no usable answer. `error` is its code of OAuth, if it has sent one."""

    def __init__(self, message: str, error: str = "") -> None:
        super().__init__(message)
        self.error = error


class LoginNotAllowedError(ComityError):
    """The provider knows the person, but the settings do not let the person in."""


class _Endpoints(msgspec.Struct, frozen=True):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str = ""
    scopes_supported: tuple[str, ...] | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] = ("client_secret_basic",)


class _Tokens(msgspec.Struct, frozen=True):
    access_token: str = ""
    id_token: str | None = None
    refresh_token: str | None = None


class _OAuthErrorBody(msgspec.Struct, frozen=True):
    error: str = ""


@dataclass(slots=True)
class OidcUser:
    """Somebody at the provider. `name` is only for the log."""

    subject: str = ""
    name: str = ""
    refresh_token: str = field(default="", repr=False)


class OidcProvider:
    """The provider that the settings name. Its methods raise `ProviderError`, and `ConfigError` as `secret` does."""

    def __init__(self, home: Path, config: Config) -> None:
        self._home = home
        self.config = config
        self._endpoints: _Endpoints | None = None

    def read_client_secret(self) -> str:
        """Read the client secret, anew for each request. So a new secret needs no restart.

        Raises:
            ConfigError: the file is missing or readable by others, or `joserfc` is not installed.
        """
        if find_spec("joserfc") is None:
            raise ConfigError(
                "The [login] settings require the joserfc package. Install Comity with the `node` extra."
            )
        return read_bearer_token(self._home, self.config.login_secret_file).decode()

    def discover_endpoints(self) -> _Endpoints:
        """Ask the provider for its endpoints."""
        issuer = self.config.login_issuer
        endpoints = _request_json(f"{issuer.rstrip('/')}/.well-known/openid-configuration", _Endpoints)
        if endpoints.issuer != issuer:
            raise ProviderError(
                f"The login provider reports its issuer as {endpoints.issuer!r:.200}. Set `issuer` under"
                " [login] to this value."
            )
        self._endpoints = endpoints
        return endpoints

    def build_login_url(self, extra_params: dict[str, str]) -> str:
        """Return the URL at which a browser logs in. The provider is asked first, so no browser gets a dead address."""
        self.read_client_secret()
        endpoints, config = self.discover_endpoints(), self.config
        scopes = dict.fromkeys(("openid", *config.login_scopes))
        if endpoints.scopes_supported is not None and "offline_access" not in endpoints.scopes_supported:
            scopes.pop("offline_access", None)
        query = {"response_type": "code", "client_id": config.login_client_id, "scope": " ".join(scopes)}
        if endpoints.issuer == GOOGLE_ISSUER and "offline_access" in config.login_scopes:
            # Google has its own words for that scope.
            query |= {"access_type": "offline", "prompt": "consent"}
        url = _validate_endpoint_url(endpoints.authorization_endpoint)
        return f"{url}{'&' if '?' in url else '?'}{urlencode(query | extra_params)}"

    def check_client_config(self) -> None:
        """Check endpoints, keys and client. A provider that knows the client refuses only the made-up code."""
        self.read_client_secret()
        _request_json(self.discover_endpoints().jwks_uri, dict[str, Any])
        redirect_uri = (self.config.page_address or f"http://{self.config.page_listen}") + REDIRECT_PATH
        try:
            self.log_in("comity-checks-its-client", "0" * 43, redirect_uri, "")
        except ProviderError as exc:
            if exc.error in ("invalid_client", "unauthorized_client"):
                raise ProviderError(
                    "The login provider rejected this client. Check `client_id` and `secret_file` under"
                    f" [login]. The error was: {exc}"
                ) from exc
            if exc.error not in ("invalid_grant", "invalid_request"):
                raise

    def log_in(self, code: str, verifier: str, redirect_uri: str, nonce: str) -> OidcUser:
        """Exchange the code that a browser has brought. Raises: NotAllowedError: as `confirm`."""
        user = OidcUser()
        grant = {"grant_type": "authorization_code", "code": code, "code_verifier": verifier}
        self._exchange_grant(user, grant | {"redirect_uri": redirect_uri}, {"nonce": nonce})
        return user

    def recheck_access(self, user: OidcUser) -> None:
        """Ask again about a person. Raises: NotAllowedError: the person is not listed, and in no listed group."""
        grant = {"grant_type": "refresh_token", "refresh_token": user.refresh_token}
        self._exchange_grant(user, grant, {"sub": user.subject})

    def _exchange_grant(self, user: OidcUser, grant: dict[str, str], expected: dict[str, str]) -> None:
        endpoints, config, secret = (
            self._endpoints or self.discover_endpoints(),
            self.config,
            self.read_client_secret(),
        )
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        if secret and "client_secret_basic" in endpoints.token_endpoint_auth_methods_supported:
            client = f"{quote(config.login_client_id, safe='')}:{quote(secret, safe='')}"
            headers["Authorization"] = f"Basic {base64.b64encode(client.encode()).decode()}"
        else:
            grant |= {"client_id": config.login_client_id} | ({"client_secret": secret} if secret else {})
        tokens = _request_json(endpoints.token_endpoint, _Tokens, headers, urlencode(grant).encode())
        # The old token may be void now, even if a later request fails.
        user.refresh_token = tokens.refresh_token or user.refresh_token
        claims: dict[str, Any] = {}
        if tokens.id_token:
            claims = self._verify_id_token(
                tokens.id_token, _request_json(endpoints.jwks_uri, dict[str, Any]), expected
            )
            user.subject = claims["sub"]
            user.name = str(claims.get("preferred_username") or claims.get("name") or "")[:200]
        elif not (user.subject and tokens.access_token):
            # Only a refresh may come without an ID token.
            raise ProviderError("The login provider did not return an ID token.")
        if config.login_everybody or user.subject in config.login_subjects:
            return
        distributed_claims: Any = claims.get("_claim_names")
        if config.login_groups and config.login_groups_claim not in claims and endpoints.userinfo_endpoint:
            bearer = {"Authorization": f"Bearer {tokens.access_token}"}
            claims = _request_json(endpoints.userinfo_endpoint, dict[str, Any], bearer)
            if claims.get("sub") != user.subject:
                raise ProviderError(
                    "The login provider's UserInfo response is for a different subject than the ID token."
                )
        groups: Any = claims.get(config.login_groups_claim)
        groups_omitted = (
            groups is None
            and isinstance(distributed_claims, dict)
            and config.login_groups_claim in distributed_claims
        )
        if config.login_groups and groups_omitted:
            raise LoginNotAllowedError(
                f"The login provider omitted the groups for user {user.subject!r:.260}. Microsoft Entra"
                " does this for users in more than 200 groups. Configure the provider to send only the"
                " groups that are assigned to this application."
            )
        if not any(
            name == groups or (isinstance(groups, list) and name in groups) for name in config.login_groups
        ):
            raise LoginNotAllowedError(
                f"This node's settings don't allow user {user.subject!r:.260} to log in."
            )

    def _verify_id_token(self, token: str, keys: Any, expected: dict[str, str]) -> dict[str, Any]:
        """Check an ID token. The keys are fetched for each token, so new and withdrawn keys count at once."""
        from joserfc import errors, jwk, jws, jwt

        client = self.config.login_client_id
        required_claims: dict[str, Any] = {name: {"essential": True} for name in ("sub", "exp", "iat")}
        for name, value in {"iss": self.config.login_issuer, "aud": client, **expected}.items():
            required_claims[name] = {"essential": True, "value": value}
        try:
            registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
            claims = jwt.decode(token, jwk.KeySet.import_key_set(keys), registry=registry).claims
            has_multiple_audiences = isinstance(claims.get("aud"), list) and len(claims["aud"]) > 1
            required_claims["azp"] = {"essential": has_multiple_audiences, "value": client}
            jwt.JWTClaimsRegistry(leeway=LEEWAY_S, **required_claims).validate(claims)
        except Exception as exc:
            # Malformed keys and headers raise Python's own errors.
            reason = f"{exc!s:.200}" if isinstance(exc, errors.ClaimError) else type(exc).__name__
            raise ProviderError(f"The login provider's ID token is invalid: {reason}") from exc
        return claims


def _validate_endpoint_url(url: str) -> str:
    try:
        return validate_webhook_url(url)
    except ValueError as exc:
        raise ProviderError(f"The login provider lists an invalid endpoint {url!r:.200}: {exc}") from exc


def _request_json(
    url: str, response_type: type[T], headers: dict[str, str] | None = None, body: bytes | None = None
) -> T:
    """Send one request, and read its answer as JSON. Redirects are not followed."""
    route, sockets = (
        build_http_route(urlsplit(_validate_endpoint_url(url)), TIMEOUT_S),
        list[socket.socket | None](),
    )
    request_headers = {"Accept": "application/json", "User-Agent": f"comity/{__version__}", **(headers or {})}
    timer = threading.Timer(TIMEOUT_S, lambda: shut_down_sockets(route.connection.sock, *sockets))
    timer.start()
    try:
        route.connection.request(
            "POST" if body else "GET", route.target, body, {**request_headers, **route.headers}
        )
        # A connection forgets its socket while the last answer is read.
        sockets.append(route.connection.sock)
        with route.connection.getresponse() as response:
            status, data = response.status, response.read(RESPONSE_BYTES_MAX)
    except (OSError, http.client.HTTPException, ValueError) as exc:
        reason = exc if isinstance(exc, OSError) else type(exc).__name__
        raise ProviderError(f"No response from {url}{route}: {reason}") from exc
    finally:
        timer.cancel()
        route.connection.close()
    try:
        if status == HTTPStatus.OK:
            return msgspec.json.decode(data, type=response_type)
        error = msgspec.json.decode(data, type=_OAuthErrorBody).error
    except (msgspec.DecodeError, ValueError, RecursionError) as exc:
        raise ProviderError(
            f"{url} returned HTTP {status} with a body that is not a valid OpenID Connect response."
        ) from exc
    raise ProviderError(f"{url} returned HTTP {status} with the error {error!r:.60}.", error)

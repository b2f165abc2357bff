"""An OpenID Connect client for the `[login]` settings that verifies ID tokens and admits users by subject or group.

The web UI and `comity node doctor` use this module. `joserfc` verifies the ID tokens. Every call blocks on the network,
so a running node makes the calls in a thread. Messages never include a token or a secret.
"""

from __future__ import annotations

import base64
from dataclasses import dataclass, field
from http import HTTPStatus
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from comity.libraries.os_utils.outgoing_http import send_http_request
from comity.node.node_dir.address import validate_webhook_url
from comity.node.node_dir.config import GOOGLE_ISSUER, Config
from comity.node.node_dir.secret_files import read_bearer_token
from comity.protocol.errors import ComityError, ConfigError

REDIRECT_PATH: Final = "/login"
"""The web UI path to which the provider redirects the browser after login."""
TIMEOUT_S: Final = 10.0
"""Timeout in seconds for one request, including reading the whole response. A user is waiting for it."""
RESPONSE_BYTES_MAX: Final = 262_144
"""Maximum size of one response. A key set with certificates, or a token with 200 groups, takes about a tenth of this.
"""
LEEWAY_S: Final = 60
"""Allowed clock skew between the node and the provider, in seconds."""
ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")


class ProviderError(ComityError):
    """The OpenID Connect provider returned no usable response.

    `error` is the OAuth error code, if the provider sent one.
    """

    def __init__(self, message: str, error: str = "") -> None:
        super().__init__(message)
        self.error = error


class LoginNotAllowedError(ComityError):
    """The login provider authenticated the user, but the node's settings do not allow that user to log in."""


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
    """A user authenticated by the OpenID Connect provider. `name` is used only for logging."""

    subject: str = ""
    name: str = ""
    refresh_token: str = field(default="", repr=False)


class OidcProvider:
    """A client for the OpenID Connect provider that the node's settings specify.

    Its methods raise `ProviderError` if a request fails, and `ConfigError` if the client secret cannot be read.
    """

    def __init__(self, home: Path, config: Config) -> None:
        self._home = home
        self.config = config
        self._endpoints: _Endpoints | None = None

    def read_client_secret(self) -> str:
        """Read the client secret from its file on every request, so that changing it requires no restart.

        Raises:
            `ConfigError`: if the file is missing or readable by other users, or `joserfc` is not installed.
        """
        if find_spec("joserfc") is None:
            raise ConfigError(
                "The [login] settings require the joserfc package. Install Comity with the `node` extra."
            )
        return read_bearer_token(self._home, self.config.login_secret_file).decode()

    def discover_endpoints(self) -> _Endpoints:
        """Fetch the provider's endpoints from its OpenID Connect discovery document."""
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
        """Return the provider's URL to which a browser is sent to log in.

        Endpoint discovery runs first, so that a browser is never sent to an unreachable address.
        """
        self.read_client_secret()
        endpoints = self.discover_endpoints()
        config = self.config
        scopes = dict.fromkeys(("openid", *config.login_scopes))
        if endpoints.scopes_supported is not None and "offline_access" not in endpoints.scopes_supported:
            scopes.pop("offline_access", None)
        query = {"response_type": "code", "client_id": config.login_client_id, "scope": " ".join(scopes)}
        if endpoints.issuer == GOOGLE_ISSUER and "offline_access" in config.login_scopes:
            # Google uses its own parameters instead of the `offline_access` scope.
            query |= {"access_type": "offline", "prompt": "consent"}
        url = _validate_endpoint_url(endpoints.authorization_endpoint)
        return f"{url}{'&' if '?' in url else '?'}{urlencode(query | extra_params)}"

    def check_client_config(self) -> None:
        """Check the provider's endpoints, its keys, and the client credentials by attempting a dummy login.

        If the provider recognizes the client, it rejects only the made-up authorization code.
        """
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
        """Exchange the authorization code from a browser for tokens, and return the authenticated user.

        Raises:
            `LoginNotAllowedError`: if the settings list neither the user nor any of the user's groups.
        """
        user = OidcUser()
        grant = {"grant_type": "authorization_code", "code": code, "code_verifier": verifier}
        self._exchange_grant(user, grant | {"redirect_uri": redirect_uri}, {"nonce": nonce})
        return user

    def recheck_access(self, user: OidcUser) -> None:
        """Use a user's refresh token to check with the provider that the user still has access.

        Raises:
            `LoginNotAllowedError`: if the settings list neither the user nor any of the user's groups.
        """
        grant = {"grant_type": "refresh_token", "refresh_token": user.refresh_token}
        self._exchange_grant(user, grant, {"sub": user.subject})

    def _exchange_grant(self, user: OidcUser, grant: dict[str, str], expected: dict[str, str]) -> None:
        endpoints = self._endpoints or self.discover_endpoints()
        config = self.config
        secret = self.read_client_secret()
        headers = {"Content-Type": "application/x-www-form-urlencoded"}
        if secret and "client_secret_basic" in endpoints.token_endpoint_auth_methods_supported:
            client = f"{quote(config.login_client_id, safe='')}:{quote(secret, safe='')}"
            headers["Authorization"] = f"Basic {base64.b64encode(client.encode()).decode()}"
        else:
            grant |= {"client_id": config.login_client_id} | ({"client_secret": secret} if secret else {})
        tokens = _request_json(endpoints.token_endpoint, _Tokens, headers, urlencode(grant).encode())
        # Save the new refresh token right away, because the old one may already be invalid even if a later request
        # fails.
        user.refresh_token = tokens.refresh_token or user.refresh_token
        claims: dict[str, Any] = {}
        if tokens.id_token:
            claims = self._verify_id_token(
                tokens.id_token, _request_json(endpoints.jwks_uri, dict[str, Any]), expected
            )
            user.subject = claims["sub"]
            user.name = str(claims.get("preferred_username") or claims.get("name") or "")[:200]
        elif not (user.subject and tokens.access_token):
            # Only the response to a refresh request may omit the ID token.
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
        """Verify an ID token against the provider's keys, and return its claims.

        The caller fetches the keys for each token, so that added and revoked keys take effect immediately.
        """
        from joserfc import errors, jwk, jws, jwt

        client = self.config.login_client_id
        required_claims: dict[str, Any] = {name: {"essential": True} for name in ("sub", "exp", "iat")}
        for name, value in {"iss": self.config.login_issuer, "aud": client, **expected}.items():
            required_claims[name] = {"essential": True, "value": value}
        try:
            registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
            # The default is too small for a certificate chain, and the size of the whole response is already limited.
            registry.max_header_length = len(token)
            claims = jwt.decode(token, jwk.KeySet.import_key_set(keys), registry=registry).claims
            has_multiple_audiences = isinstance(claims.get("aud"), list) and len(claims["aud"]) > 1
            required_claims["azp"] = {"essential": has_multiple_audiences, "value": client}
            jwt.JWTClaimsRegistry(leeway=LEEWAY_S, **required_claims).validate(claims)
        except Exception as exc:
            # Catch everything, because malformed keys and headers raise built-in exceptions.
            reason = f"{exc!s:.200}" if isinstance(exc, errors.ClaimError) else type(exc).__name__
            raise ProviderError(f"The login provider's ID token is invalid: {reason}") from exc
        return claims


def _validate_endpoint_url(url: str) -> str:
    try:
        return validate_webhook_url(url)
    except ValueError as exc:
        raise ProviderError(f"The login provider lists an invalid endpoint {url!r:.200}: {exc}") from exc


def _request_json[T](
    url: str, response_type: type[T], headers: dict[str, str] | None = None, body: bytes | None = None
) -> T:
    """Send one HTTP request, and decode the JSON response as `response_type`. Redirects are not followed."""
    try:
        status, data = send_http_request(
            urlsplit(_validate_endpoint_url(url)), headers or {}, body, TIMEOUT_S, RESPONSE_BYTES_MAX
        )
    except ConnectionError as exc:
        raise ProviderError(str(exc)) from exc
    try:
        if status == HTTPStatus.OK:
            return msgspec.json.decode(data, type=response_type)
        error = msgspec.json.decode(data, type=_OAuthErrorBody).error
    except (msgspec.DecodeError, ValueError, RecursionError) as exc:
        raise ProviderError(
            f"{url} returned HTTP {status} with a body that is not a valid OpenID Connect response."
        ) from exc
    raise ProviderError(f"{url} returned HTTP {status} with the error {error!r:.60}.", error)

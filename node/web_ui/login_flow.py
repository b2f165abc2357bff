"""Logs users in to the web UI with the organization's OpenID Connect provider, and rechecks their sessions.

Login uses the authorization code flow with PKCE. The node stores nothing for a login that is still in progress, so
anonymous clients can't fill up its memory. Instead, the browser tab stores a value called the login ticket. The node
derives the flow's `state`, nonce, and code verifier from that ticket and from a secret that only this process knows.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import secrets
from collections.abc import Callable
from functools import partial
from typing import Final

import structlog
import trio

from comity.node.client.problems import RequestRefusedError
from comity.node.node_dir.oidc_client import (
    REDIRECT_PATH,
    LoginNotAllowedError,
    OidcProvider,
    OidcUser,
    ProviderError,
)
from comity.node.web_ui.sessions import SECRET_BYTES, Session, SessionStore
from comity.protocol.errors import ComityError

TICKET_S: Final = 900
"""How long a user may spend at the provider entering a password and a second factor."""
THREADS_MAX: Final = 16
"""Maximum number of logins that can wait for the provider at once, with a separate, equal limit for rechecks.
Additional logins are refused, and browsers retry. This stops anonymous clients from starving the requests and rechecks
of users who have a session.
"""
RETRIES: Final = 5
"""Number of recheck attempts during the second half of `login_recheck_s`, so that a brief provider outage doesn't end
any sessions.
"""

log = structlog.get_logger("comity.node.page")


class OidcLoginFlow:
    """The OpenID Connect login flow, which opens sessions for users whom the provider confirms.

    Session rechecks run as tasks in `nursery`.
    """

    def __init__(self, provider: OidcProvider, sessions: SessionStore, nursery: trio.Nursery) -> None:
        self._provider = provider
        self._sessions = sessions
        self._nursery = nursery
        self._secret = secrets.token_bytes(SECRET_BYTES)
        self._login_limiter = trio.CapacityLimiter(THREADS_MAX)
        self._recheck_limiter = trio.CapacityLimiter(THREADS_MAX)
        self._recheck_scopes: dict[Session, trio.CancelScope] = {}

    async def begin(self, origin: str, *, silent: bool) -> dict[str, str]:
        """Start a login, and return a ticket for the browser to store and the provider URL to redirect it to.

        With `silent`, the provider doesn't show the user any prompt.
        """
        ticket = f"{int(trio.current_time()) + TICKET_S}.{secrets.token_urlsafe(SECRET_BYTES)}"
        state, nonce, verifier = self._derive_state_nonce_verifier(origin, ticket)
        params = {"redirect_uri": origin + REDIRECT_PATH, "state": state, "nonce": nonce}
        params["code_challenge"] = _encode_base64url(hashlib.sha256(verifier.encode()).digest())
        params |= {"code_challenge_method": "S256"} | ({"prompt": "none"} if silent else {})
        return {
            "ticket": ticket,
            "url": await self._call_provider(partial(self._provider.build_login_url, params)),
        }

    async def finish(self, origin: str, ticket: str, state: str, code: str) -> Session:
        """Open a session for a browser that has returned from the login provider.

        Raises:
            `RequestRefusedError`: `login_wrong` or `busy`.
        """
        expected_state, nonce, verifier = self._derive_state_nonce_verifier(origin, ticket)
        config = self._provider.config
        requested_at = trio.current_time()
        if (
            not hmac.compare_digest(state.encode(), expected_state.encode())
            or int(ticket.split(".", maxsplit=1)[0]) < requested_at
        ):
            raise RequestRefusedError(
                "login_wrong",
                "This sign-in attempt has expired or was not started from this web UI.",
                403,
                "Sign in again.",
            )
        person = await self._call_provider(
            partial(self._provider.log_in, code, verifier, origin + REDIRECT_PATH, nonce)
        )
        session = self._sessions.open_provider_session(person.subject, requested_at + config.login_recheck_s)
        recheck_method = "refresh token" if person.refresh_token else "browser"
        log.info(
            "page_login",
            issuer=config.login_issuer,
            subject=person.subject,
            name=person.name,
            recheck=recheck_method,
        )
        for ended_session in [
            other for other in self._recheck_scopes if not self._sessions.get_seconds_left(other)
        ]:
            self._recheck_scopes.pop(ended_session).cancel()
        if person.refresh_token:
            self._recheck_scopes[session] = trio.CancelScope()
            self._nursery.start_soon(self._recheck_session, session, person, self._recheck_scopes[session])
        return session

    def _derive_state_nonce_verifier(self, origin: str, ticket: str) -> list[str]:
        messages = (f"{use} {origin} {ticket}".encode() for use in ("state", "nonce", "verifier"))
        return [_encode_base64url(hmac.digest(self._secret, message, "sha256")) for message in messages]

    async def _call_provider[T](self, work: Callable[[], T]) -> T:
        """Call the login provider on behalf of a user who has no session. Failure details go only to the log."""
        if not self._login_limiter.available_tokens:
            raise RequestRefusedError("busy", "Too many sign-ins are in progress.", 503, "Try again.")
        try:
            return await trio.to_thread.run_sync(work, abandon_on_cancel=True, limiter=self._login_limiter)
        except ComityError as exc:
            log.warning("page_login_failed", detail=str(exc))
            message = (
                str(exc)
                if isinstance(exc, LoginNotAllowedError)
                else "The identity provider did not confirm the sign-in."
            )
            raise RequestRefusedError(
                "login_wrong", message, 403, "The node's operator can find the reason in the node's log."
            ) from exc

    async def _recheck_session(self, session: Session, person: OidcUser, scope: trio.CancelScope) -> None:
        """Keep extending a session for as long as the provider confirms its user. Otherwise, the session expires."""
        half_s = self._provider.config.login_recheck_s / 2
        with scope:
            await trio.sleep(self._sessions.get_seconds_left(session) / 2)
            while self._sessions.get_seconds_left(session):
                requested_at = trio.current_time()
                try:
                    await trio.to_thread.run_sync(
                        self._provider.recheck_access,
                        person,
                        abandon_on_cancel=True,
                        limiter=self._recheck_limiter,
                    )
                except ComityError as exc:
                    log.warning("page_recheck_failed", subject=person.subject, detail=str(exc))
                    is_refused = isinstance(exc, ProviderError) and exc.error == "invalid_grant"
                    if is_refused or isinstance(exc, LoginNotAllowedError):
                        self._sessions.close_session(session)
                    await trio.sleep(half_s / RETRIES)
                else:
                    self._sessions.set_expiry(session, requested_at + 2 * half_s)
                    await trio.sleep_until(requested_at + half_s)


def _encode_base64url(digest: bytes) -> str:
    return base64.urlsafe_b64encode(digest).rstrip(b"=").decode()

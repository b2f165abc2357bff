"""Login codes and sessions of the web page. A code works once, and a session ends. No clock, no network.

With a session, a browser can read the page's data, and submit records that a person has signed with their own key. A
session signs no record and grants no authority over decisions.

A session has two secrets: a cookie, which scripts cannot read, and a key, which the page keeps in its own origin. A
browser sends a cookie to every port of a host, so another program on this machine may see the cookie. It never sees the
key.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from comity.node.api.context import SIGN_IN_LINK_LIFETIME_S, WebUiRole

CODES_MAX: Final = 16
"""Unused codes of one role. A further code makes the oldest one void."""
DEFAULT_SESSION_HOURS: Final = 8
"""A session lasts as long as a working day, unless the settings say otherwise."""
HOUR_S: Final = 3_600.0
SESSIONS_MAX: Final = 32
"""Sessions of one role at one time: the people on duty at one organization. A further session ends the oldest one of
its role. So a program that may only look, such as one that shows figures, ends no operator's session."""
PROVIDER_SESSIONS_MAX: Final = 256
"""Sessions of people whom the provider has confirmed. A further one ends the oldest of them, never that of a link."""
SESSIONS_PER_USER_MAX: Final = 8
"""Such sessions of one person, who thus cannot end the sessions of others."""
SECRET_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Session:
    """One browser that has logged in.

    Attributes:
        role: the role of the token for which the code was given. A `reader` cannot submit records.
        until: when the session ends, by the clock of `SessionStore`.
        subject: the person at the provider; empty for the session of a link.
    """

    cookie: str
    key: str
    role: WebUiRole
    until: float
    subject: str = ""


class SessionStore:
    """All codes and sessions of one node's page. They end with the process.

    Args:
        clock: returns seconds that only grow.
        draw: returns a new secret.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        draw: Callable[[], str] = lambda: secrets.token_urlsafe(SECRET_BYTES),
        hours: int = DEFAULT_SESSION_HOURS,
    ) -> None:
        self._clock = clock
        self._generate_secret = draw
        self.lifetime_s = hours * HOUR_S
        self._codes: dict[str, tuple[WebUiRole, float]] = {}
        self._sessions: dict[str, Session] = {}
        self._expires_at: dict[str, float] = {}

    def create_login_code(self, role: WebUiRole) -> str:
        """Make a login code for a caller who has shown the token of this role."""
        self._forget_expired()
        while (
            len(unused := [code for code, (code_role, _) in self._codes.items() if code_role == role])
            >= CODES_MAX
        ):
            del self._codes[unused[0]]
        code = self._generate_secret()
        self._codes[code] = (role, self._clock() + SIGN_IN_LINK_LIFETIME_S)
        return code

    def redeem_login_code(self, code: str) -> Session | None:
        """Open a session with a code, which works once. None if the code is unknown, used or too old."""
        self._forget_expired()
        match = next((issued for issued in self._codes if _secrets_match(issued, code)), None)
        if match is None:
            return None
        role, _ = self._codes.pop(match)
        self._evict_oldest_sessions(
            lambda session: session.role == role and not session.subject, SESSIONS_MAX
        )
        return self._create_session(role, "")

    def open_provider_session(self, subject: str, until: float) -> Session:
        """Open a session for a person whom the provider has confirmed. It ends at `until`, unless `confirm` follows."""
        self._forget_expired()
        self._evict_oldest_sessions(lambda session: session.subject == subject, SESSIONS_PER_USER_MAX)
        self._evict_oldest_sessions(lambda session: bool(session.subject), PROVIDER_SESSIONS_MAX)
        session = self._create_session("operator", subject)
        self.set_expiry(session, until)
        return session

    def set_expiry(self, session: Session, until: float) -> None:
        """Set the end of a session that is still open, within its hours."""
        if self.get_seconds_left(session):
            self._expires_at[session.cookie] = min(until, session.until)

    def _evict_oldest_sessions(self, predicate: Callable[[Session], bool], limit: int) -> None:
        while (
            len(matching := [session for session in self._sessions.values() if predicate(session)]) >= limit
        ):
            self.close_session(matching[0])

    def _create_session(self, role: WebUiRole, subject: str) -> Session:
        session = Session(
            self._generate_secret(), self._generate_secret(), role, self._clock() + self.lifetime_s, subject
        )
        self._sessions[session.cookie], self._expires_at[session.cookie] = session, session.until
        return session

    def find(self, cookie: str, key: str) -> Session | None:
        """Return the session that has both secrets; None if there is none, or if it has ended."""
        self._forget_expired()
        matches = [
            s
            for s in self._sessions.values()
            if _secrets_match(s.cookie, cookie) and _secrets_match(s.key, key)
        ]
        return matches[0] if matches else None

    def get_seconds_left(self, session: Session) -> float:
        """Return the seconds until a session ends; 0 if it has ended."""
        self._forget_expired()
        return (
            max(0.0, self._expires_at[session.cookie] - self._clock())
            if session.cookie in self._sessions
            else 0.0
        )

    def close_session(self, session: Session) -> None:
        self._sessions.pop(session.cookie, None)

    def _forget_expired(self) -> None:
        now = self._clock()
        self._codes = {code: entry for code, entry in self._codes.items() if now < entry[1]}
        self._sessions = {
            cookie: session for cookie, session in self._sessions.items() if now < self._expires_at[cookie]
        }
        self._expires_at = {cookie: self._expires_at[cookie] for cookie in self._sessions}


def _secrets_match(left: str, right: str) -> bool:
    """Compare two secrets in a time that reveals nothing about them."""
    return hmac.compare_digest(left.encode(errors="surrogatepass"), right.encode(errors="surrogatepass"))

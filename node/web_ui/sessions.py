"""Manages the web UI's single-use login codes and expiring sessions, with an injected clock and no I/O.

A session lets a browser read the web UI's data and submit records that a person has signed with their own key. A
session doesn't sign any record, and grants no authority over decisions.

Each session has two secrets. One is a cookie, which scripts can't read. The other is a session key, which the browser
stores for the web UI's origin only. Browsers send cookies to every port on a host, so another program on this machine
may see the cookie. That program never sees the session key.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from comity.node.api.context import SIGN_IN_LINK_LIFETIME_S, WebUiRole

CODES_MAX: Final = 16
"""Maximum number of unused login codes per role. Creating another code invalidates the oldest."""
DEFAULT_SESSION_HOURS: Final = 8
"""By default, a session lasts for one working day. The settings can override this."""
HOUR_S: Final = 3_600.0
SESSIONS_MAX: Final = 32
"""Maximum number of concurrent sessions per role that were opened with a login link, which is enough for an
organization's staff on duty. At the limit, a new session ends the oldest session with the same role, so a read-only
client such as a dashboard can never end an operator's session.
"""
PROVIDER_SESSIONS_MAX: Final = 256
"""Maximum number of sessions opened through the login provider. At the limit, a new session ends the oldest
provider session, and never a session opened with a link.
"""
SESSIONS_PER_USER_MAX: Final = 8
"""Maximum number of provider sessions per user, so that one user can't push out other users' sessions."""
SECRET_BYTES: Final = 32


@dataclass(frozen=True, slots=True)
class Session:
    """The session of one browser that has logged in to the web UI.

    Attributes:
        role: The role of the API token that requested the login code. A `reader` can't submit records.
        until: When the session ends, according to the clock of the `SessionStore`.
        subject: The user's ID at the login provider, or an empty string for a session opened with a link.
    """

    cookie: str
    key: str
    role: WebUiRole
    until: float
    subject: str = ""


class SessionStore:
    """The in-memory login codes and sessions of a node's web UI, which are lost when the process exits.

    Args:
        clock: Returns a monotonic time in seconds.
        generate_secret: Returns a new random secret.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        generate_secret: Callable[[], str] = lambda: secrets.token_urlsafe(SECRET_BYTES),
        hours: int = DEFAULT_SESSION_HOURS,
    ) -> None:
        self._clock = clock
        self._generate_secret = generate_secret
        self.lifetime_s = hours * HOUR_S
        self._codes: dict[str, tuple[WebUiRole, float]] = {}
        self._sessions: dict[str, Session] = {}
        self._expires_at: dict[str, float] = {}

    def create_login_code(self, role: WebUiRole) -> str:
        """Create a single-use login code for a caller that has presented the API token of `role`."""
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
        """Open a session with a single-use login code, or return `None` if the code is unknown, used, or expired."""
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
        """Open a session for a user whom the login provider has confirmed.

        The session ends at `until`, unless it is extended with `set_expiry`.
        """
        self._forget_expired()
        self._evict_oldest_sessions(lambda session: session.subject == subject, SESSIONS_PER_USER_MAX)
        self._evict_oldest_sessions(lambda session: bool(session.subject), PROVIDER_SESSIONS_MAX)
        session = self._create_session("operator", subject)
        self.set_expiry(session, until)
        return session

    def set_expiry(self, session: Session, until: float) -> None:
        """Set the expiry time of a session that is still open, capped at the session's maximum lifetime."""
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
        """Return the open session that matches both the cookie and the key, or `None` if there is none."""
        self._forget_expired()
        matches = [
            s
            for s in self._sessions.values()
            if _secrets_match(s.cookie, cookie) and _secrets_match(s.key, key)
        ]
        return matches[0] if matches else None

    def get_seconds_left(self, session: Session) -> float:
        """Return the number of seconds until a session expires, or 0 if it has already ended."""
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
    """Compare two secrets in constant time."""
    return hmac.compare_digest(left.encode(errors="surrogatepass"), right.encode(errors="surrogatepass"))

"""Fetches and caches an issuer's signing keys, follows key rotation, and limits how often the issuer is contacted."""

from __future__ import annotations

import contextlib
import math
from typing import Any, Final

import msgspec
import structlog
import trio
from joserfc import jwk

from comity.node.clock import DAY_S, Clock
from comity.node.node_dir.worker_tokens import TokenIssuer
from comity.node.workloads.platform_api import (
    PlatformError,
    build_rejection,
    build_retryable_error,
    fetch_from_api_server,
    fetch_json,
)

REFRESH_INTERVAL_S: Final = 300
"""The age at which keys are fetched again, which bounds how long a key works after its issuer withdraws it."""
FETCH_INTERVAL_S_MIN: Final = 10
"""The minimum time between two fetches, so that tokens with unknown keys can't make the node flood the issuer."""
KEY_AGE_S_MAX: Final = DAY_S
"""How long cached keys remain usable while the issuer is unreachable."""

log = structlog.get_logger("comity.node.api")


class _DiscoveryDocument(msgspec.Struct, frozen=True):
    issuer: str
    jwks_uri: str


class _KeySetDocument(msgspec.Struct, frozen=True):
    keys: list[dict[str, Any]]


def fetch_issuer_keys(issuer: TokenIssuer) -> list[jwk.Key]:
    """Fetch an issuer's public signing keys, from its Kubernetes API server if it has one.

    Raises:
        PlatformError: if the issuer is unreachable or reports a different name.
    """
    if issuer.api_server:
        document = fetch_from_api_server(issuer, "/openid/v1/jwks", _KeySetDocument)
    else:
        url = f"{issuer.url.rstrip('/')}/.well-known/openid-configuration"
        discovery = fetch_json(url, _DiscoveryDocument, issuer.ca_file)
        if discovery.issuer != issuer.url:
            raise PlatformError(f"{url} reports the issuer {discovery.issuer!r:.200}, not {issuer.url}.")
        document = fetch_json(discovery.jwks_uri, _KeySetDocument, issuer.ca_file)
    keys: list[jwk.Key] = []
    for entry in document.keys:
        # Skip unsupported keys (RFC 7517, section 5). Malformed keys raise a variety of built-in exceptions.
        if entry.get("kty") in ("RSA", "EC"):
            with contextlib.suppress(Exception):
                keys.append(jwk.JWKRegistry.import_key(entry))
    return keys


class IssuerKeys:
    """The cached keys of one issuer. Use it only on the event loop."""

    def __init__(self, issuer: TokenIssuer, clock: Clock) -> None:
        self._issuer = issuer
        self._clock = clock
        self._lock = trio.Lock()
        self._keys: list[jwk.Key] = []
        self._fetched_at = self._attempted_at = -math.inf
        self._failure = ""

    async def find_keys(self, key_id: str | None) -> list[jwk.Key]:
        """Return the keys with the ID in a token's header, or all keys if the header has no ID.

        Raises:
            `RequestRefusedError`: `token_wrong` if the issuer has no such key, or `workload_unverified` if the node
                can't find out at the moment.
        """
        keys = self._get_cached_keys(key_id)
        if keys and (self._lock.locked() or self._get_age_s(self._attempted_at) < REFRESH_INTERVAL_S):
            return keys
        async with self._lock:
            should_fetch = self._get_age_s(self._attempted_at) >= FETCH_INTERVAL_S_MIN
            if should_fetch:
                await self._refresh()
        if keys := self._get_cached_keys(key_id):
            return keys
        if self._failure:
            raise build_retryable_error(f"The node can't get the keys of {self._issuer.url}. {self._failure}")
        if should_fetch:
            raise build_rejection(f"The token was not signed with any current key of {self._issuer.url}.")
        raise build_retryable_error(
            f"The token was not signed with any known key of {self._issuer.url}. The node checks for new keys"
            f" at most every {FETCH_INTERVAL_S_MIN} s."
        )

    def _get_age_s(self, time: float) -> float:
        # If the clock was set back, the cache must not stay fresh until the clock catches up.
        return abs(self._clock.now() - time)

    def _get_cached_keys(self, key_id: str | None) -> list[jwk.Key]:
        if self._get_age_s(self._fetched_at) >= KEY_AGE_S_MAX:
            return []
        return [key for key in self._keys if key_id is None or key.kid == key_id]

    async def _refresh(self) -> None:
        try:
            self._keys = await trio.to_thread.run_sync(fetch_issuer_keys, self._issuer)
            self._fetched_at = self._clock.now()
            self._failure = ""
        except PlatformError as exc:
            self._failure = str(exc)
            log.warning("issuer_unreachable", issuer=self._issuer.url, detail=self._failure)
        self._attempted_at = self._clock.now()

"""Verifies a platform's OpenID Connect token, and finds the trusted workload that the token belongs to.

A token's unverified claims only select one of the operator's entries. That entry decides which server the node
contacts. Error messages quote claims, but never the token.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

import msgspec
from joserfc import jwk, jws

from comity.node.client.platform_tokens import TOKEN_BYTES_MAX, decode_token_part
from comity.node.clock import Clock
from comity.node.node_dir.oidc_client import ALGORITHMS, LEEWAY_S
from comity.node.node_dir.worker_tokens import TokenIssuer, WorkerToken, WorkloadTrust
from comity.node.workloads.issuer_keys import IssuerKeys
from comity.node.workloads.platform_api import build_rejection
from comity.node.workloads.pods import PodChecker, PodReference
from comity.node.workloads.subjects import matches_subject
from comity.protocol.bodies.workloads import Workload


class _Header(msgspec.Struct, frozen=True):
    alg: str
    kid: str | None = None


class _BoundPod(msgspec.Struct, frozen=True):
    name: str
    uid: str


class _KubernetesClaims(msgspec.Struct, frozen=True):
    namespace: str = ""
    pod: _BoundPod | None = None


class _Claims(msgspec.Struct, frozen=True):
    iss: str
    sub: str
    aud: str | list[str]
    exp: float
    nbf: float = 0
    kubernetes: _KubernetesClaims = msgspec.field(default_factory=_KubernetesClaims, name="kubernetes.io")


class WorkloadAuthenticator:
    """Authenticates platform tokens, and caches issuers' keys and pod checks. Use it only on the event loop."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._keys: dict[TokenIssuer, IssuerKeys] = {}
        self._pods = PodChecker(clock)

    async def authenticate(
        self, token: str, workers: Iterable[WorkerToken]
    ) -> tuple[WorkerToken, Workload | None]:
        """Return the entry that trusts a token, and the caller's identity, which is `None` for a launcher.

        Raises:
            `RequestRefusedError`: `token_wrong` with the reason, or `workload_unverified` if a retry may help.
        """
        header, claims = _parse_token(token)
        worker, trust = _find_trusted_workload(claims, workers)
        if trust.issuer not in self._keys:
            self._keys[trust.issuer] = IssuerKeys(trust.issuer, self._clock)
        _verify_signature(token, await self._keys[trust.issuer].find_keys(header.kid))
        _validate_claims(claims, trust.audience, self._clock.now())
        if not matches_subject(trust.subject, claims.sub):
            return worker, None
        identity = Workload(worker.name, claims.iss, claims.sub)
        if not trust.images:
            return worker, identity
        if claims.kubernetes.pod is None:
            raise build_rejection(
                f"The token is not bound to a pod, so the node can't check the image of the workload {worker.name}.",
                "Use the token from a pod's projected volume.",
            )
        pod = PodReference(claims.kubernetes.namespace, claims.kubernetes.pod.name, claims.kubernetes.pod.uid)
        return worker, identity._replace(pod=str(pod), image=await self._pods.verify_image(trust, pod))


def _parse_token(token: str) -> tuple[_Header, _Claims]:
    if len(token) > TOKEN_BYTES_MAX:
        raise build_rejection(
            f"The token has {len(token)} characters, but the maximum is {TOKEN_BYTES_MAX}.",
            "Configure the issuer to include fewer claims or certificates.",
        )
    try:
        header = decode_token_part(token, 0, _Header)
        claims = decode_token_part(token, 1, _Claims)
    except ValueError as exc:
        raise build_rejection(f"The token is not a valid OpenID Connect token: {exc!s:.200}.") from exc
    if header.alg.lower() == "none" or token.endswith("."):
        raise build_rejection("The token is unsigned.")
    if header.alg not in ALGORITHMS:
        raise build_rejection(
            f"The token's signature algorithm {header.alg!r:.20} is not supported.",
            f"Use one of these: {', '.join(ALGORITHMS)}.",
        )
    return header, claims


def _find_trusted_workload(
    claims: _Claims, workers: Iterable[WorkerToken]
) -> tuple[WorkerToken, WorkloadTrust]:
    candidates = [
        (worker, worker.trust) for worker in workers if worker.trust and worker.trust.issuer.url == claims.iss
    ]
    if not candidates:
        raise build_rejection(f"This node trusts no workload from the token's issuer {claims.iss!r:.200}.")
    matches = [
        (worker, trust)
        for worker, trust in candidates
        if any(matches_subject(pattern, claims.sub) for pattern in (trust.subject, *trust.launchers))
    ]
    if len(matches) != 1:
        # `comity worker trust` rejects overlapping subjects, but files can be copied into the node directory.
        count = "more than one" if matches else "no"
        raise build_rejection(f"The token's subject {claims.sub!r:.300} matches {count} trusted workload.")
    return matches[0]


def _verify_signature(token: str, keys: Iterable[jwk.Key]) -> None:
    registry = jws.JWSRegistry(algorithms=ALGORITHMS, strict_check_header=False)
    # The library's default of 512 bytes is too small for a header with a certificate chain (`x5c`).
    registry.max_header_length = TOKEN_BYTES_MAX
    for key in keys:
        # Malformed keys and headers raise built-in exceptions as well as the library's own.
        with contextlib.suppress(Exception):
            jws.deserialize_compact(token, key, registry=registry)
            return
    raise build_rejection("The token's signature is invalid.")


def _validate_claims(claims: _Claims, audience: str, now: int) -> None:
    audiences = [claims.aud] if isinstance(claims.aud, str) else claims.aud
    if audience not in audiences:
        raise build_rejection(
            f"The token has the wrong audience, {', '.join(audiences)!r:.200}.",
            f"Request a token with the audience {audience}.",
        )
    if claims.exp <= now:
        raise build_rejection(
            f"The token expired {now - claims.exp:.0f} s ago.",
            "Check that the platform is renewing the token. Kubernetes can't while its control plane is down. If"
            " tokens always expire, set COMITY_TOKEN to file:PATH, and mount the token's whole directory.",
        )
    if claims.nbf > now + LEEWAY_S:
        raise build_rejection("The token is not valid yet.", "Check the clocks of the node and the issuer.")

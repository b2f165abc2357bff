"""Checks with the Kubernetes API server that a token's pod still exists and runs an allowed image."""

from __future__ import annotations

import re
from collections.abc import Collection
from dataclasses import dataclass
from datetime import datetime
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote

import msgspec
import trio

from comity.node.clock import Clock
from comity.node.node_dir.worker_tokens import TokenIssuer, WorkloadTrust
from comity.node.workloads.platform_api import (
    PlatformError,
    build_rejection,
    build_retryable_error,
    fetch_from_api_server,
)

CACHE_S: Final = 10
"""How long a successful check is reused."""
RETRY_INTERVAL_S: Final = 1
"""How long a failed check is reused. It is short, because a pod often sends a request before its status is reported."""
CONCURRENT_REQUESTS_MAX: Final = 8
_DIGEST: Final = re.compile(r"sha256:[0-9a-f]{64}\Z")


@dataclass(frozen=True, slots=True)
class PodReference:
    """The pod that a token is bound to. `uid` distinguishes it from a later pod with the same name."""

    namespace: str
    name: str
    uid: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class _Container(msgspec.Struct, frozen=True, rename="camel"):
    name: str
    restart_policy: str = ""


class _ContainerStatus(msgspec.Struct, frozen=True):
    name: str
    image_id: str = msgspec.field(default="", name="imageID")
    state: dict[str, Any] = msgspec.field(default_factory=dict[str, Any])


class _Metadata(msgspec.Struct, frozen=True, rename="camel"):
    uid: str
    deletion_timestamp: datetime | None = None


class _Spec(msgspec.Struct, frozen=True, rename="camel"):
    containers: tuple[_Container, ...]
    init_containers: tuple[_Container, ...] = ()
    ephemeral_containers: tuple[_Container, ...] = ()


class _Status(msgspec.Struct, frozen=True, rename="camel"):
    phase: str = ""
    container_statuses: tuple[_ContainerStatus, ...] = ()
    init_container_statuses: tuple[_ContainerStatus, ...] = ()


class _Pod(msgspec.Struct, frozen=True):
    metadata: _Metadata
    spec: _Spec
    status: _Status


@dataclass(slots=True)
class _PodLookup:
    """The API server's response about a pod, and the number of seconds for which it can be reused."""

    result: _Pod | PlatformError
    at: int
    lifetime_s: int = RETRY_INTERVAL_S

    def is_fresh(self, now: int) -> bool:
        return 0 <= now - self.at < self.lifetime_s


def fetch_pod(issuer: TokenIssuer, namespace: str, name: str) -> _Pod:
    """Fetch a pod, or raise `PlatformError`. Its status is 404 for a missing pod, and 403 for a missing permission."""
    path = f"/api/v1/namespaces/{quote(namespace, safe='')}/pods/{quote(name, safe='')}"
    return fetch_from_api_server(issuer, path, _Pod)


class PodChecker:
    """Checks pods and briefly caches the API server's responses. Use it only on the event loop."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._limiter = trio.CapacityLimiter(CONCURRENT_REQUESTS_MAX)
        self._lookups: dict[tuple[TokenIssuer, PodReference], _PodLookup] = {}

    async def verify_image(self, trust: WorkloadTrust, reference: PodReference) -> str:
        """Return the digest of the image that a pod is running, which is one of the workload's images.

        Raises:
            `RequestRefusedError`: `token_wrong` if the pod is gone or unacceptable, or `workload_unverified` if the
                node can't find out at the moment.
        """
        lookup = await self._look_up(trust.issuer, reference)
        pod = lookup.result
        if isinstance(pod, PlatformError) and pod.status != HTTPStatus.NOT_FOUND:
            message = f"The node can't check the pod {reference}. {pod}"
            if pod.status == HTTPStatus.FORBIDDEN:
                message += f" The node needs permission to get pods in the namespace {reference.namespace}."
            raise build_retryable_error(message)
        if isinstance(pod, PlatformError) or _is_deleted(pod, reference, self._clock.now()):
            raise build_rejection(f"The token's pod {reference} has been deleted.", "Start a new run.")
        image = _require_allowed_image(pod, reference, trust.images)
        lookup.lifetime_s = CACHE_S
        return image

    async def _look_up(self, issuer: TokenIssuer, reference: PodReference) -> _PodLookup:
        now = self._clock.now()
        cached = self._lookups.get((issuer, reference))
        if cached is not None and cached.is_fresh(now):
            return cached
        self._lookups = {key: lookup for key, lookup in self._lookups.items() if lookup.is_fresh(now)}
        result: _Pod | PlatformError
        try:
            result = await trio.to_thread.run_sync(
                fetch_pod, issuer, reference.namespace, reference.name, limiter=self._limiter
            )
        except PlatformError as exc:
            result = exc
        lookup = self._lookups[issuer, reference] = _PodLookup(result, now)
        return lookup


def _is_deleted(pod: _Pod, reference: PodReference, now: int) -> bool:
    # The timestamp is the end of the grace period, during which a step can still record its result.
    deadline = pod.metadata.deletion_timestamp
    return pod.metadata.uid != reference.uid or (deadline is not None and deadline.timestamp() <= now)


def _require_allowed_image(pod: _Pod, reference: PodReference, allowed: Collection[str]) -> str:
    """Return a pod's image digest. A token identifies no container, so every container must be accounted for."""
    if pod.status.phase in ("Succeeded", "Failed"):
        raise build_rejection(f"The token's pod {reference} has finished.", "Start a new run.")
    if pod.spec.ephemeral_containers:
        raise build_rejection(
            f"The pod {reference} has a debug container, so the node can't tell which image sent the request.",
            "Start a new run.",
        )
    statuses = (*pod.status.init_container_statuses, *pod.status.container_statuses)
    digests = {status.name: match[0] for status in statuses if (match := _DIGEST.search(status.image_id))}
    names = {container.name for container in (*pod.spec.init_containers, *pod.spec.containers)}
    is_running = any("running" in status.state for status in pod.status.container_statuses)
    if not is_running or names - digests.keys():
        raise build_retryable_error(f"The kubelet has not reported that the pod {reference} is running yet.")
    sidecars = [container for container in pod.spec.init_containers if container.restart_policy == "Always"]
    running = {digests[container.name]: container.name for container in (*pod.spec.containers, *sidecars)}
    # This check comes before the allowlist, because allowing a sidecar's image would not help.
    if len(running) != 1:
        raise build_rejection(
            f"The pod {reference} runs several images (in the containers {', '.join(running.values())}), so the"
            " node can't tell which one sent the request.",
            "Remove the sidecar, or turn off the image check with `comity worker trust NAME --any-image`.",
        )
    for name, digest in digests.items():
        if digest not in allowed:
            raise build_rejection(
                f"The container {name} in the pod {reference} has the image {digest}, which is not allowed for"
                " this workload.",
                "If the image is legitimate, run `comity worker trust NAME` with --image for every allowed image,"
                " including the current ones.",
            )
    return next(iter(running))

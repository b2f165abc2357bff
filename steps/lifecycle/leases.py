"""Waits for the lease of a dbt step or an export, and keeps the lease until the work ends.

dbt replaces tables in place, under a permit for specific version numbers. If another job built one of the same models
in the meantime, the step would overwrite that table and then be unable to record it. See `node/api/leases.py`.

dbt can't be stopped safely, so its step requests a lost lease again. An export's lease is revocable: the export checks
that it still has the lease before it commits, so the node can soon pass on the lease of one that was killed.
"""

from __future__ import annotations

import os
import secrets
import threading
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

from comity.node.client import CodedReason, NodeError, StepRequest
from comity.node.client.lease_schemas import LeaseConflict, LeaseEndRequest, LeaseRequest, LeaseResponse
from comity.node.client.node_errors import OUTAGE_CODES, BrokenResponseError
from comity.node.client.problems import format_truncated_list
from comity.node.client.stored_data_schemas import PartitionName
from comity.protocol.errors import ConfigError
from comity.steps.lifecycle.errors import DENIAL_ERRORS, StepDeferred
from comity.steps.node_access.retrying_client import RetryingClient

LEASE_WAIT_VARIABLE: Final = "COMITY_LEASE_WAIT_S"
"""Environment variable: how many seconds a dbt step or an export waits for overlapping jobs. The default is 21600."""
DEFAULT_LEASE_WAIT_S: Final = 6 * 3_600
"""Long enough to wait for a nightly job, without letting jobs pile up forever behind one that hangs."""
HEARTBEAT_S: Final = 10.0
"""The pause between renewals. Many of them can fail before the lease expires."""
REVOCABLE_HEARTBEAT_S: Final = 2.0
"""The same pause for a revocable lease, which a waiting step can take much sooner."""
POLL_S: Final = 0.5
"""The pause between the requests of a waiting step."""


@contextmanager
def hold_lease(
    client: RetryingClient, step: StepRequest, view_sources: Iterable[str], notify: Callable[[str], None]
) -> Generator[None]:
    """Wait until no overlapping step is running, and make later ones wait until the block exits.

    Args:
        view_sources: The assets that the step reads through views.
        notify: Shows what the step is waiting for.

    Raises:
        `StepDeferred`: if the wait reaches its limit.
        `NodeError`, `ConfigError`: if the node is unavailable, or the limit is invalid.
    """
    inputs = [PartitionName(spec.asset, spec.partition) for spec in step.inputs]
    request = LeaseRequest(
        id=secrets.token_hex(16),
        run=step.run,
        step=step.step,
        outputs=[PartitionName(spec.asset, spec.partition) for spec in step.outputs],
        inputs=[*inputs, *map(PartitionName, view_sources)],
        credential=step.credential,
        ticket=step.ticket,
    )
    with hold_requested_lease(client, request, notify):
        yield


@contextmanager
def hold_requested_lease(
    client: RetryingClient, request: LeaseRequest, notify: Callable[[str], None]
) -> Generator[Callable[[], bool]]:
    """Hold a lease as `hold_lease` does, and yield a function that renews it and returns whether it is still held."""
    wait_max_s = _resolve_wait()
    response = _request_first_status(client, request)
    if response.status == "unneeded":
        yield lambda: True
        return
    renewal = replace(request, is_renewal=request.is_revocable)
    try:
        _wait_for_turn(client, request, response, wait_max_s, notify)
        with _send_heartbeats(client, renewal):
            yield lambda: client.request_lease(renewal).status == "held"
    finally:
        with suppress(NodeError):
            RetryingClient(client, 0.0).release_lease(LeaseEndRequest(request.id))


def _resolve_wait() -> int:
    text = os.environ.get(LEASE_WAIT_VARIABLE, "").strip()
    if text and not text.isdecimal():
        raise ConfigError(f"{LEASE_WAIT_VARIABLE} must be a whole number of seconds, got {text!r:.40}.")
    return int(text or DEFAULT_LEASE_WAIT_S)


def _is_temporary(error: NodeError) -> bool:
    return error.code in (*OUTAGE_CODES, "busy") or isinstance(error, BrokenResponseError)


def _request_first_status(client: RetryingClient, request: LeaseRequest) -> LeaseResponse:
    try:
        return client.request_lease(request)
    except DENIAL_ERRORS:
        if request.version:
            # No intent follows a lease on a destination.
            raise
        # The node will reject the step's intent too, and record why.
        return LeaseResponse("unneeded")


def _wait_for_turn(
    client: RetryingClient,
    request: LeaseRequest,
    response: LeaseResponse,
    wait_max_s: int,
    notify: Callable[[str], None],
) -> None:
    started_at = client.clock()
    answered_at = started_at
    reported = None
    while (conflict := response.conflict) is not None:
        remaining_s = started_at + wait_max_s - client.clock()
        if remaining_s <= 0:
            text = (
                f"Step {request.step} was not started, because it is still waiting after {wait_max_s} s for"
                f" {_describe_conflict(conflict)}. Run it again later, or increase {LEASE_WAIT_VARIABLE}."
            )
            raise StepDeferred(text, [CodedReason("lease_held", message=text)])
        if conflict != reported:
            notify(f"Waiting up to {remaining_s:.0f} s for {_describe_conflict(conflict)}.")
            reported = conflict
        client.pause(POLL_S)
        try:
            response = client.request_lease(request)
            answered_at = client.clock()
        except NodeError as exc:
            if not _is_temporary(exc) or client.clock() - answered_at >= client.outage_wait_s:
                raise


def _describe_conflict(conflict: LeaseConflict) -> str:
    activity = "is using" if conflict.is_running else "is ahead in the queue for"
    assets = format_truncated_list(conflict.assets) if conflict.assets else "the same destination"
    other = f"run {conflict.run} (step {conflict.step})" if conflict.run else "another export"
    return f"{other}, which {activity} {assets}"


@contextmanager
def _send_heartbeats(client: RetryingClient, request: LeaseRequest) -> Generator[None]:
    stop = threading.Event()

    def renew_until_stopped() -> None:
        own_client = RetryingClient(client, 0.0)
        has_warned = False
        while not stop.wait(REVOCABLE_HEARTBEAT_S if request.is_revocable else HEARTBEAT_S):
            with suppress(NodeError, ConfigError):
                conflict = own_client.request_lease(request).conflict
                if conflict is not None and not has_warned:
                    has_warned = True
                    client.warn(
                        f"This step's lease has expired, so it now overlaps with {_describe_conflict(conflict)}."
                        " If both build the same model, one of them will fail."
                    )

    thread = threading.Thread(target=renew_until_stopped, name="comity-lease", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        # A heartbeat that arrived after the release would request the lease again.
        thread.join()

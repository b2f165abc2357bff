"""Queues the leases of dbt steps and exports, so that overlapping jobs wait for each other.

A lease is exclusive on a step's outputs and shared on its inputs, within one environment. A step gets all of its assets
at once, so there is no deadlock. It gets them after the earlier requests that conflict with it, so no step starves.
`comity export` leases each list that it imports, and then its destination.

A lease only orders work. It isn't signed, and no permit or record depends on it. Use this module on the worker thread.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import msgspec

from comity.node.client.problems import RequestRefusedError
from comity.node.clock import Clock
from comity.node.node_dir.private_files import write_file
from comity.protocol.errors import ConfigError

LEASE_S: Final = 120.0
"""How long a lease, or a place in the queue, lasts after the step's latest request."""
REVOCABLE_AFTER_S: Final = 15.0
"""How long a revocable lease delays another step after its latest request, and so how long a killed export does."""
RESTART_GRACE_S: Final = 30.0
"""How long a restarted node keeps the leases of its previous run. That is three heartbeats, and no more, because a step
that ended during the outage couldn't release its lease.
"""
LEASES_PER_CALLER_MAX: Final = 1_024
"""The number of leases that one worker, or all local programs together, can hold or wait for. Each needs a process."""


@dataclass(slots=True)
class Lease:
    """One step's lease. `outputs` and `inputs` map asset IDs to partitions, where `""` stands for all of them.

    `unreserved` contains the inputs that the caller's token doesn't cover. The step waits for their current writers,
    but doesn't delay later ones. A lease on a destination has that destination's digest, and the hex ID of the version
    to be sent there.
    """

    caller: str
    realm: str
    run: str
    step: str
    outputs: dict[str, set[str]]
    inputs: dict[str, set[str]]
    is_held: bool = False
    expires_at: float = 0.0
    unreserved: dict[str, set[str]] = field(default_factory=dict[str, set[str]])
    destination: str = ""
    version: str = ""
    is_revocable: bool = False
    renewed_at: float = 0.0

    def must_wait_for(self, other: Lease) -> bool:
        return self.destination == other.destination if self.destination else bool(self.list_conflicts(other))

    def list_conflicts(self, other: Lease) -> list[str]:
        """Return the assets that make this step wait for another."""
        if self.realm != other.realm:
            return []
        assets = set(_iter_overlaps(self.outputs, other.outputs))
        assets.update(_iter_overlaps(self.outputs, other.inputs))
        assets.update(_iter_overlaps(self.inputs | self.unreserved, other.outputs))
        return sorted(assets)


def _iter_overlaps(first: Mapping[str, set[str]], second: Mapping[str, set[str]]) -> Iterator[str]:
    for asset in first.keys() & second.keys():
        if "" in first[asset] or "" in second[asset] or not first[asset].isdisjoint(second[asset]):
            yield asset


class LeaseQueue:
    """The leases in order of arrival. Those that are held are saved to `path`, so that they survive a restart."""

    def __init__(self, path: Path, clock: Clock) -> None:
        self._path = path
        self._clock = clock
        self._leases: dict[str, Lease] = {}
        with suppress(OSError, msgspec.DecodeError, UnicodeError):
            self._leases = msgspec.json.decode(path.read_bytes(), type=dict[str, Lease])
        for lease in self._leases.values():
            lease.renewed_at = clock.monotonic()
            lease.expires_at = lease.renewed_at + RESTART_GRACE_S

    def renew(self, key: str) -> Lease | None:
        """Extend a lease that is held or awaited, and return it. Return `None` if it is unknown or has expired."""
        now = self._clock.monotonic()
        for expired in [other for other, lease in self._leases.items() if lease.expires_at <= now]:
            self.remove(expired)
        if (lease := self._leases.get(key)) is not None:
            lease.renewed_at = now
            lease.expires_at = now + LEASE_S
        return lease

    def add(self, key: str, lease: Lease) -> None:
        """Put a new lease at the end of the queue, or raise `RequestRefusedError` if its caller has too many."""
        if sum(other.caller == lease.caller for other in self._leases.values()) >= LEASES_PER_CALLER_MAX:
            message = f"{LEASES_PER_CALLER_MAX:,} of this caller's steps are already running or waiting."
            raise RequestRefusedError("busy", message, 503)
        lease.renewed_at = self._clock.monotonic()
        lease.expires_at = lease.renewed_at + LEASE_S
        self._leases[key] = lease

    def grant_or_find_blocker(self, lease: Lease) -> Lease | None:
        """Grant a queued lease if its turn has come, or else return the first lease that it has to wait for."""
        if lease.is_held:
            return None
        is_earlier = True
        for key, other in list(self._leases.items()):
            if other is lease:
                is_earlier = False
            elif (is_earlier or other.is_held) and lease.must_wait_for(other):
                if not other.is_revocable or self._clock.monotonic() < other.renewed_at + REVOCABLE_AFTER_S:
                    return other
                self.remove(key)
        lease.is_held = True
        self._save()
        return None

    def is_being_written(self, asset: str, realm: str = "") -> bool:
        """Check whether a step in an environment, or by default in any, holds an unexpired lease to write an asset."""
        now = self._clock.monotonic()
        held = (lease for lease in self._leases.values() if lease.is_held and lease.expires_at > now)
        return any(asset in lease.outputs and realm in ("", lease.realm) for lease in held)

    def list_versions_being_sent(self) -> list[bytes]:
        """Return the IDs of the versions whose exports hold the lease on their destination."""
        held = (lease for lease in self._leases.values() if lease.is_held)
        return [bytes.fromhex(lease.version) for lease in held if lease.version]

    def remove(self, key: str) -> None:
        lease = self._leases.pop(key, None)
        if lease is not None and lease.is_held:
            self._save()

    def _save(self) -> None:
        held = {key: lease for key, lease in self._leases.items() if lease.is_held}
        # If the file can't be written, a step's next heartbeat requests its lease again after a restart.
        with suppress(ConfigError):
            write_file(self._path, msgspec.json.encode(held))

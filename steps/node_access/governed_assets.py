"""Reads `governed.json`, the node's list of assets under signed policy, to tell what may run while the node is down.

The gate asks a running node about every step. If no node answers, this list decides: a step runs as before if the list
names neither its assets nor any asset that they come from. Every other step waits for the node, and so does every step
if there is no list. Assets in audit mode count as if no policy covered them, if the node has signed that.

A worker on another host has no copy of the list, because policy may change while the node is out of reach. So none of
its steps runs without the node.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec

from comity.node.client import NodeClient, NodeError, WorkerAccess
from comity.node.client.audit_mode_file import ALL_ASSETS_PATTERN, AuditModePatterns, read_audit_mode_patterns
from comity.node.client.local_node import LocalNode
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import matches_pattern
from comity.protocol.serialization.name_escaping import escape_asset_name, has_member_prefix
from comity.steps.node_access.node_location import NodeLocation, create_node_client
from comity.steps.node_access.retrying_client import RetryingClient

GOVERNED_FILE: Final = "governed.json"
"""File in the node's home. The node writes it when it starts and when policy changes."""
BYTES_MAX: Final = 2_097_152
"""Some ten thousand patterns of policies, and as many of audit mode."""
_EXISTING_LOG_MARKERS: Final = ("store.sqlite3", "restored.json")
"""Files which show that a node without a list has a log. A restored home has no list until its node starts."""
WORKER_WAIT_S: Final = 60.0
"""Longest wait of a worker for the list. A function may have done its work before somebody asks for it."""


@dataclass(frozen=True, slots=True)
class GovernedAssets:
    """The member that runs the node, and the patterns of the assets that its signed policy governs.

    `namespaces`: the first parts of the whole ids of the member's own assets, usually its own name.
    `signed`: the patterns of audit mode that the node has signed. The list of an earlier release has none.
    """

    member: str
    patterns: list[str]
    namespaces: list[str] = field(default_factory=list[str])
    observed: AuditModePatterns = field(default_factory=AuditModePatterns)
    signed: tuple[str, ...] | None = None

    def is_any_enforced(self, assets: Iterable[str]) -> bool:
        """Whether policy is enforced for any of these ids. Own assets are named without the member."""
        return any(
            matches_pattern(pattern, asset) or matches_pattern(pattern, f"{self.member}/{asset}")
            for asset in map(escape_asset_name, assets)
            if not self._is_in_audit_mode(asset)
            for pattern in self.patterns
        )

    def is_enforced_for_step(self, outputs: Iterable[str], upstream_assets: Iterable[str]) -> bool:
        """Whether policy is enforced for an output or an origin of a step. Never, if all outputs are in audit mode."""
        assets = set(outputs)
        return not self.are_all_in_audit_mode(assets) and self.is_any_enforced(assets.union(upstream_assets))

    def are_all_in_audit_mode(self, outputs: Iterable[str]) -> bool:
        """Whether a step has outputs, and all of them are in audit mode."""
        assets = {escape_asset_name(asset) for asset in outputs}
        return bool(assets) and all(map(self._is_in_audit_mode, assets))

    def _is_in_audit_mode(self, asset: str) -> bool:
        return self.observed.covers(asset if has_member_prefix(asset) else f"{self.member}/{asset}")


def read_governed_assets(home: NodeLocation | None) -> GovernedAssets | None:
    """The list in the node's home; None if there is none, or if no node is known. A worker asks the node for it.

    Before its first start a node has written no list. Then any asset may be governed that is not under observation.

    Raises:
        ConfigError: the file cannot be read, or is not such a list, or the node does not answer the worker.
    """
    if home is None:
        return None
    if isinstance(home, WorkerAccess):
        return _fetch_for_worker(home)
    if isinstance(home, LocalNode):
        if not home.ruled:
            return GovernedAssets("", [ALL_ASSETS_PATTERN], observed=AuditModePatterns((ALL_ASSETS_PATTERN,)))
        if home.read_active_digest() != home.compute_rules_digest():
            # The node has not taken the present rules, so any asset may be governed.
            return GovernedAssets("", [ALL_ASSETS_PATTERN])
        home = home.home
    path, observed = home / GOVERNED_FILE, read_audit_mode_patterns(home)
    try:
        with path.open("rb") as file:
            data = file.read(BYTES_MAX + 1)
    except FileNotFoundError:
        is_new_node = observed.patterns and not any((home / name).exists() for name in _EXISTING_LOG_MARKERS)
        return GovernedAssets("", [ALL_ASSETS_PATTERN], observed=observed) if is_new_node else None
    except OSError as exc:
        raise ConfigError(f"Cannot read {path}: {exc.strerror}") from exc
    if len(data) > BYTES_MAX:
        raise ConfigError(f"{path} exceeds the limit of {BYTES_MAX} bytes.")
    try:
        stored = msgspec.json.decode(data, type=GovernedAssets)
    except (msgspec.DecodeError, RecursionError) as exc:
        raise ConfigError(f"{path} is not a valid list of governed assets: {exc}") from exc
    return replace(
        stored, observed=observed if stored.signed is None else AuditModePatterns(stored.signed, observed)
    )


def may_be_governed(
    home: NodeLocation | None, outputs: Iterable[str], upstream_assets: Iterable[str]
) -> bool:
    """Whether a policy may cover a step, as in `concerns`. Only the node's own list can rule that out."""
    try:
        governed = read_governed_assets(home)
    except ConfigError:
        return True
    return governed is None or governed.is_enforced_for_step(outputs, upstream_assets)


def _fetch_for_worker(access: WorkerAccess) -> GovernedAssets:
    try:
        return fetch_governed_assets(RetryingClient(create_node_client(access), WORKER_WAIT_S))
    except NodeError as exc:
        raise ConfigError(f"Cannot get the list of governed assets from the node: {exc}") from exc


def fetch_governed_assets(client: NodeClient) -> GovernedAssets:
    response = client.get_governed_assets()
    return GovernedAssets(
        response.member, response.patterns, response.namespaces, AuditModePatterns(tuple(response.observed))
    )

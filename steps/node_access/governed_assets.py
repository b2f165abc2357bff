"""Reads `governed.json`, the node's list of governed assets, to decide what may run while the node is down.

A running node is consulted about every step. While the node is down:

- A step runs normally if neither its assets nor their upstream assets are on the list. An asset in audit mode is
  treated as if it weren't on the list, but only if the node has signed the name pattern that puts the asset in audit
  mode.
- Every other step waits for the node. If there is no list, all steps wait.

A worker on another host keeps no copy of the list, because the policy may change while the node is unreachable. A
worker therefore can't run any step without the node.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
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
from comity.steps.node_access.retrying_client import with_worker_retries

GOVERNED_FILE: Final = "governed.json"
"""The list's file in the node directory. The node writes it at startup and whenever the policy changes."""
BYTES_MAX: Final = 3_145_728
"""The size limit of the list, which allows about ten thousand policy patterns and as many audit mode patterns."""
_EXISTING_LOG_MARKERS: Final = ("store.sqlite3", "restored.json")
"""Files that show that a node already has a log. A restored node directory has no asset list until its node starts."""


@dataclass(frozen=True, slots=True)
class GovernedAssets:
    """A node's list of governed assets, given as name patterns from its signed policy.

    Attributes:
        member: the name of the organization that runs the node.
        namespaces: the prefixes that mark an asset ID as this member's own. Usually, the only prefix is the member's
            name.
        signed: the node-signed name patterns of the assets that are in audit mode. `None` if an older version of Comity
            wrote the list.
        exact: the names of this member's assets whose first matching policy entry has no wildcard.
        has_relations_file: whether the node stores a file of protected dbt relations, as it does from Comity 0.7.0.
    """

    member: str
    patterns: list[str]
    namespaces: list[str] = field(default_factory=list[str])
    observed: AuditModePatterns = field(default_factory=AuditModePatterns)
    signed: tuple[str, ...] | None = None
    exact: frozenset[str] = frozenset()
    has_relations_file: bool = False

    def is_any_enforced(self, assets: Iterable[str]) -> bool:
        """Check whether a policy is enforced for any of the assets. This member's own assets need no member prefix."""
        return any(
            matches_pattern(pattern, asset) or matches_pattern(pattern, f"{self.member}/{asset}")
            for asset in map(escape_asset_name, assets)
            if not self._is_in_audit_mode(asset)
            for pattern in self.patterns
        )

    def is_enforced_for_step(self, outputs: Iterable[str], upstream_assets: Iterable[str]) -> bool:
        """Check whether a policy is enforced for any output or upstream asset of a step.

        The result is always false if all of the outputs are in audit mode.
        """
        assets = set(outputs)
        return not self.are_all_in_audit_mode(assets) and self.is_any_enforced(assets.union(upstream_assets))

    def are_all_in_audit_mode(self, outputs: Iterable[str]) -> bool:
        """Check whether a step has at least one output and all of its outputs are in audit mode."""
        assets = {escape_asset_name(asset) for asset in outputs}
        return bool(assets) and all(map(self._is_in_audit_mode, assets))

    def _is_in_audit_mode(self, asset: str) -> bool:
        return self.observed.covers(asset if has_member_prefix(asset) else f"{self.member}/{asset}")


def read_governed_assets(home: NodeLocation | None) -> GovernedAssets | None:
    """Return the node's list of governed assets, or `None` if there is no list or no node is configured.

    The list is read from the node directory or, on a worker, requested from the node. A node that has never started has
    no list, so any asset that isn't in audit mode may be governed.

    Raises:
        `ConfigError`: if the file is unreadable or invalid.
        `NodeError`: if a worker's request fails.
    """
    if home is None:
        return None
    if isinstance(home, WorkerAccess):
        return fetch_governed_assets(with_worker_retries(create_node_client(home)))
    if isinstance(home, LocalNode):
        if not home.ruled:
            return GovernedAssets("", [ALL_ASSETS_PATTERN], observed=AuditModePatterns((ALL_ASSETS_PATTERN,)))
        if home.read_active_digest() != home.compute_rules_digest():
            # The node hasn't loaded the current rules yet, so any asset may be governed.
            return GovernedAssets("", [ALL_ASSETS_PATTERN])
        home = home.home
    path = home / GOVERNED_FILE
    observed = read_audit_mode_patterns(home)
    try:
        with path.open("rb") as file:
            data = file.read(BYTES_MAX + 1)
    except FileNotFoundError:
        is_new_node = observed.patterns and not any((home / name).exists() for name in _EXISTING_LOG_MARKERS)
        return GovernedAssets("", [ALL_ASSETS_PATTERN], observed=observed) if is_new_node else None
    except OSError as exc:
        raise ConfigError(f"Cannot read {path}: {exc.strerror}") from exc
    if not data:
        raise ConfigError(f"{path} is empty. Check that its disk has free space, and restart the node.")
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
    """Check whether a policy may cover a step. Only the node's list of governed assets can rule that out.

    Raises:
        `NodeError`: if a worker's request fails.
    """
    try:
        governed = read_governed_assets(home)
    except ConfigError:
        return True
    return governed is None or governed.is_enforced_for_step(outputs, upstream_assets)


def is_in_audit_mode(home: NodeLocation | None, outputs: Iterable[str]) -> bool:
    """Check whether all of a step's outputs are in audit mode, where a node fault must not stop the step."""
    with suppress(ConfigError, NodeError):
        governed = read_governed_assets(home)
        return governed is not None and governed.are_all_in_audit_mode(outputs)
    return False


def fetch_governed_assets(client: NodeClient) -> GovernedAssets:
    response = client.get_governed_assets()
    return GovernedAssets(
        response.member, response.patterns, response.namespaces, AuditModePatterns(tuple(response.observed))
    )

"""Maintains `reach.json`, the file that lists which assets a coalition governs.

A coalition is unavailable if its `coalition.toml` or store is corrupted. The node then uses `reach.json` to tell which
steps must wait until that coalition is available again. If `reach.json` is missing too, all steps wait. Only a node
that belongs to several coalitions maintains the file.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from comity.node.coalition.coalition_file import CoalitionFile, read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch
from comity.node.core.covered_assets import CoalitionCoverage
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import read_file, write_file
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from comity.node.core.core import CoalitionCore

COVERAGE_BYTES_MAX: Final = 16_777_216
"""The maximum size of the coverage file, which fits several hundred thousand asset names."""
HEADS_READ_MAX: Final = 200_000
"""The maximum number of partitions to read when listing a domain's assets. If there are more, the entire domain is
treated as covered.
"""


def read_coverage_file(home: NodeDirectory) -> CoalitionCoverage | None:
    """Read the assets that a coalition covers from its `reach.json`, or return `None` if it is missing or corrupted."""
    try:
        return msgspec.json.decode(
            read_file(home.governed_assets_file, COVERAGE_BYTES_MAX)[0], type=CoalitionCoverage
        )
    except (ConfigError, msgspec.MsgspecError, UnicodeError, RecursionError):
        return None


def write_coverage_file(home: NodeDirectory, coverage: CoalitionCoverage) -> None:
    """Write the assets that a coalition covers to its `reach.json`, unless the content is unchanged.

    Raises:
        `ConfigError`: if the file cannot be written.
    """
    if coverage != read_coverage_file(home):
        write_file(home.governed_assets_file, msgspec.json.encode(coverage, order="deterministic"))


def load_coverage(home: NodeDirectory) -> CoalitionCoverage:
    """Return which assets a coalition governs, for a coalition that the node has not loaded.

    The result is read from the coalition's `reach.json`. If its `coalition.toml` is readable, the asset patterns of the
    policies in that file are added.
    """
    coverage = read_coverage_file(home)
    with suppress(ConfigError):
        return _merge_coalition_file(coverage, home, read_coalition_file(home.coalition))
    return coverage or CoalitionCoverage(home.coalition_dir_name[:16] or "first", home.coalition_dir_name)


def _merge_coalition_file(
    coverage: CoalitionCoverage | None, home: NodeDirectory, file: CoalitionFile
) -> CoalitionCoverage:
    from comity.node.coalition.epoch_view import get_epoch_policies, list_missing_policy_records

    if file.coalition is None or not file.epochs or list_missing_policy_records(file, file.epochs[-1]):
        raise ConfigError(f"{home.coalition} doesn't contain the policies for its latest epoch.")
    if coverage is None:
        has_run = home.resolve_store_path(read_config(home.config).store).exists() or home.run_marker.exists()
        coverage = CoalitionCoverage(file.name, file.coalition.hex(), assets=None if has_run else frozenset())
    policies = get_epoch_policies(file, file.epochs[-1]).values()
    members = (member for epoch in file.epochs for member in decode_epoch(epoch).members)
    return replace(
        coverage,
        patterns=coverage.patterns | {rule.pattern for policy in policies for rule in policy.assets},
        domains=coverage.domains | {domain for member in members for domain in member.namespaces},
        has_partners=len(file.current_members) > 1,
    )


class CoverageFileUpdater:
    """Keeps `reach.json`, the list of assets that a loaded coalition covers, up to date. Runs on the worker thread."""

    def __init__(self, home: NodeDirectory) -> None:
        self._home = home
        self._coverage: CoalitionCoverage | None = None

    def sync_with_policies(self, core: CoalitionCore) -> None:
        """Update `reach.json` to match the coalition's active policies, if the node has several coalitions.

        Raises:
            `ConfigError`: if the file cannot be written.
        """
        governance = core.record_set.get_governance()
        if governance is None or not self._home.has_multiple_coalitions:
            return
        patterns = frozenset(rule.pattern for bundle in governance.policies for rule in bundle.policy.assets)
        coverage = CoalitionCoverage(
            core.name,
            core.coalition.hex(),
            patterns,
            frozenset(core.record_set.domains),
            frozenset(),
            has_partners=len(core.record_set.epoch.members) > 1,
        )
        if self._coverage is not None and replace(self._coverage, assets=frozenset()) == coverage:
            return
        # Keep the assets that are already listed, because preview assets are known only from this file.
        previous = read_coverage_file(self._home)
        assets = set(previous.assets or ()) if previous is not None else set[str]()
        members = (epoch.members.get(core.identity.member) for epoch in core.record_set.chain)
        for domain in {domain for member in members if member is not None for domain in member.namespaces}:
            if patterns.isdisjoint(("*/**", f"{domain}/**")):
                heads = core.store.list_domain_heads(domain, core.coalition, limit=HEADS_READ_MAX)
                assets.update(head.asset for head in heads)
                if len(heads) == HEADS_READ_MAX:
                    coverage = replace(coverage, patterns=coverage.patterns | {f"{domain}/**"})
        self._save(
            replace(coverage, assets=frozenset(name for name in assets if not coverage.may_govern(name)))
        )

    def add_assets(self, assets: Iterable[str]) -> None:
        """Add some of this organization's assets to `reach.json`, the list of assets that a coalition governs.

        Call this method before storing any version of those assets.

        Raises:
            `ConfigError`: if the file cannot be written.
        """
        coverage = self._coverage
        if coverage is not None and (new := {asset for asset in assets if not coverage.may_govern(asset)}):
            self._save(replace(coverage, assets=frozenset(new.union(coverage.assets or ()))))

    def _save(self, coverage: CoalitionCoverage) -> None:
        write_coverage_file(self._home, coverage)
        self._coverage = coverage

"""Keeps `reach.json`, the note of the assets that a coalition decides on, if a node has several coalitions.

The note is kept apart from the coalition's file and its store.
If one of these is damaged, the note says which steps have to wait. Without a note, all steps wait.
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
"""Some hundred thousand names of assets."""
HEADS_READ_MAX: Final = 200_000
"""Partitions that are read to find the assets of one domain. If there are more, the whole domain counts."""


def read_coverage_file(home: NodeDirectory) -> CoalitionCoverage | None:
    """The note of a coalition; None if it is missing or damaged."""
    try:
        return msgspec.json.decode(
            read_file(home.governed_assets_file, COVERAGE_BYTES_MAX)[0], type=CoalitionCoverage
        )
    except (ConfigError, msgspec.MsgspecError, UnicodeError, RecursionError):
        return None


def write_coverage_file(home: NodeDirectory, coverage: CoalitionCoverage) -> None:
    """Raises: ConfigError: the note cannot be written."""
    if coverage != read_coverage_file(home):
        write_file(home.governed_assets_file, msgspec.json.encode(coverage, order="deterministic"))


def load_coverage(home: NodeDirectory) -> CoalitionCoverage:
    """The reach of a coalition that is not open: its note, and what its file adds if that can be read."""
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
    )


class CoverageFileUpdater:
    """Keeps the note of an open coalition up to date. It runs in the worker's thread."""

    def __init__(self, home: NodeDirectory) -> None:
        self._home = home
        self._coverage: CoalitionCoverage | None = None

    def sync_with_policies(self, core: CoalitionCore) -> None:
        """Note the policies in force, if the home has several coalitions.

        Raises:
            ConfigError: the note cannot be written.
        """
        governance = core.record_set.get_governance()
        if governance is None or not self._home.has_multiple_coalitions:
            return
        patterns = frozenset(rule.pattern for bundle in governance.policies for rule in bundle.policy.assets)
        coverage = CoalitionCoverage(
            core.name, core.coalition.hex(), patterns, frozenset(core.record_set.domains), frozenset()
        )
        if self._coverage is not None and replace(self._coverage, assets=frozenset()) == coverage:
            return
        # Only the note knows the assets of previews.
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
        """Note own assets before their versions are stored.

        Raises:
            ConfigError: the note cannot be written.
        """
        coverage = self._coverage
        if coverage is not None and (new := {asset for asset in assets if not coverage.may_govern(asset)}):
            self._save(replace(coverage, assets=frozenset(new.union(coverage.assets or ()))))

    def _save(self, coverage: CoalitionCoverage) -> None:
        write_coverage_file(self._home, coverage)
        self._coverage = coverage

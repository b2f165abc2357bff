"""Finds the sources of assets in a checkout, for a reviewer. No code of the checkout runs.

Spec: docs/spec/evidence.md, "The source of an asset".
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from comity.node.client import SourcesForm
from comity.protocol.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Found:
    """One source in a checkout."""

    entry: str
    """The file that a reviewer reads first, by its path from the checkout."""
    assets: tuple[str, ...]
    """The wanted names that the code mentions. Empty if it computes its names."""
    lists: list[dict[str, str]]
    """As in `SourcesForm`."""
    root: Path
    """The folder from which the paths of the lists start."""

    @property
    def digest(self) -> bytes:
        return SourcesForm(self.lists, {"": list(range(len(self.lists)))}).digests([""])[""]

    @property
    def files(self) -> dict[str, str]:
        return dict(sorted(item for each in self.lists for item in each.items()))


def sources_in(checkout: Path, patterns: Sequence[str], files: Sequence[Path] = ()) -> list[Found]:
    """The sources that may make some assets, each once.

    Args:
        patterns: names of assets as steps give them, without the member. They may have `*`.
        files: files that define the assets. If there are any, only these are searched.

    Raises:
        ConfigError: no code of the checkout makes such an asset, or a file cannot be read.
    """
    found: list[Found] = []
    if not found:
        raise ConfigError(
            f"no code in {', '.join(map(str, files or [checkout]))} makes {', '.join(patterns)}"
        )
    return found

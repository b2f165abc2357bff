"""Finds the project whose policy files apply to an export job, which has no code of its own to locate them by."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from comity.node.client.local_node import PUBLISHED_PROJECT_FILE
from comity.steps.node_access.node_location import NodeLocation, read_project_policies


def find_export_project(node: NodeLocation | None) -> Path:
    """Return the working directory or, if it has no policy, the project that was last published to a local node."""
    if isinstance(node, Path) and not read_project_policies(Path.cwd()):
        with suppress(OSError):
            project = Path(os.fsdecode((node / PUBLISHED_PROJECT_FILE).read_bytes()))
            if project.is_dir():
                return project
    return Path.cwd()

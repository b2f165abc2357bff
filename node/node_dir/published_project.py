"""Remembers the project whose policy was last published, so that an export job finds it from any directory."""

from __future__ import annotations

import os
from collections.abc import Iterable
from pathlib import Path

from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import write_file


def remember_published_project(home: NodeDirectory, policy_files: Iterable[Path]) -> None:
    """Save the project directory of the first policy file that is in a project's rules folder, if there is one.

    Raises:
        `ConfigError`: if the node directory can't be written.
    """
    for file in policy_files:
        rules_folders = [each for each in file.absolute().parents[:2] if each.name == RULES_FOLDER]
        if file.name == POLICY_FILE and rules_folders:
            write_file(
                home.published_project, os.fsencode(rules_folders[0].parent.resolve()), owner=home.path
            )
            return

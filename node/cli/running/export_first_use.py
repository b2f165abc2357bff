"""Starts an unused node and prompts for a first allowlist, when a person runs `comity export` in a terminal."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from comity.node.cli.terminal.options import CommonOptions, SigningOptions
from comity.node.cli.terminal.output import Console, is_terminal
from comity.node.client.local_node import POLICY_FILE, find_local_node_for_code
from comity.node.node_dir.node_directory import ORGANIZATION_KEY, NodeDirectory
from comity.protocol.errors import ComityError


def can_guide_user(at: CommonOptions, node_directory: Path | None) -> bool:
    """Check whether a person is exporting through their own node, and that node has no partners."""
    if at.as_json or node_directory is None or not is_terminal():
        return False
    try:
        signing = at.load_signing_context()
        if signing.home.has_multiple_coalitions or signing.home.path.stat().st_uid != os.geteuid():
            return False
        return len(signing.read_coalition_file().current_members) == 1
    except (ComityError, OSError):
        # The export reports what is wrong with the node directory.
        return False


def start_unused_node(at: CommonOptions) -> None:
    """Start the node if it has never run. Someone may have stopped any other node on purpose, or run it elsewhere."""
    from comity.node.cli.terminal.background_node import start_in_background

    home = at.load_signing_context().home
    if not _has_ever_run(home):
        start_in_background(home, None, [], as_json=False)
        Console().print("Started the node in the background.")


def _has_ever_run(home: NodeDirectory) -> bool:
    # This import loads the policy engine, which a scheduled export never needs.
    from comity.node.node_dir.restore_history import RESTORES_FILE

    traces = (home.process_lock, home.run_marker, home.store, home.node_database, home.path / RESTORES_FILE)
    return any(path.exists() for path in traces)


def choose_columns(at: CommonOptions, asset: str, destination: str) -> bool:
    """Run the column review for an export without an allowlist, and return whether it has one now."""
    from comity.node.cli.rules.policy_review import review_first_export

    policy = Path(os.path.relpath(find_local_node_for_code(Path()).rules_dir), POLICY_FILE)
    # Without the key, the decisions couldn't be published. `comity policy review` has options for other keys.
    if not policy.is_file() or not at.load_signing_context().home.get_key_path(ORGANIZATION_KEY).exists():
        return False

    def introduce_review() -> None:
        import termios

        # An upload can't be undone, so an Enter that was pressed while waiting must not accept the suggestions.
        if "://" in destination:
            termios.tcflush(sys.stdin, termios.TCIFLUSH)
        Console().print(f"{asset} has no allowlist yet. Choose the columns to send now:")

    return review_first_export(
        SigningOptions(at.home, coalition=at.coalition), asset, policy, introduce_review
    )

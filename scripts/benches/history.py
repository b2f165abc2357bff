"""Gives a benchmark's first node a quarter's history of internal assets and exports."""

from __future__ import annotations

from typing import Final

from benches.bridge import Coalition
from benches.grow import run_small_step
from benches.past import add_past_decisions
from comity.node.client import NodeClient
from comity.node.store.rows import DAY_S
from comity.protocol.bodies.governance import AssetRule, ColumnClass, Export, Policy
from memory_coalition import build_policy_body
from study_coalitions import BASE

COLUMNS: Final = ("email", *(f"measure_{number}" for number in range(11)))
HISTORY_S: Final = 90 * DAY_S


def build_history_policy() -> Policy:
    classes = (ColumnClass("email", "personal"),)
    export = Export(False, COLUMNS, personal=("email",))
    entries = (
        AssetRule("*/out/**", "outgoing", column_classes=classes, export=export),
        AssetRule("*/plain/**", "internal", column_classes=classes),
    )
    return build_policy_body(BASE, assets=entries, critical=("closed",))


def create_history(coalition: Coalition, size: int, *, assets: int, exports: int) -> None:
    """Start the nodes, and add `size` decisions, with the same number for each asset."""
    home = coalition.homes[0]
    coalition.start()
    coalition.issue_automation_credential(home)
    for folder, count in (("plain", assets - exports), ("out", exports)):
        if decisions := size * count // assets:
            run_small_step(NodeClient.from_directory(home.path), f"{folder}/model", folder, COLUMNS)
            coalition.stop(0)
            add_past_decisions(
                coalition.homes, 0, decisions, HISTORY_S, HISTORY_S // decisions, (folder, count)
            )
            coalition.restart_and_wait_until_voting(0)

"""Reads the web UI's overview from a running member's node."""

from __future__ import annotations

from typing import Any

from comity.node.node_dir.node_directory import NodeDirectory
from study_coalitions import StudyHarness, StudyMember
from web_ui_actions import enable_web_ui
from web_ui_session import WebUiSession


def start_web_ui(harness: StudyHarness, member: StudyMember) -> None:
    enable_web_ui(NodeDirectory(member.home))
    harness.restart(member)


def fetch_overview(member: StudyMember) -> Any:
    with WebUiSession(member.comity("page")["link"]) as session:
        return session.get("overview")

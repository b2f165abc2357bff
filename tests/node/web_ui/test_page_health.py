"""Tests the node health section of the web UI's overview, in a real browser."""

from __future__ import annotations

import pytest

from comity.node.clock import DAY_S
from comity.node.node_dir.worker_tokens import issue_worker_token
from comity.node.signing.context import now
from in_process_nodes import create_coalition, run_connected_nodes
from memory_coalition import NORTH
from web_ui_actions import enable_web_ui, log_in, navigate_to

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


async def test_long_expired_token_is_shown_as_problem_with_renew_command(temp_dir, browser_session):
    node_dirs = create_coalition(temp_dir, (NORTH,))
    enable_web_ui(node_dirs[NORTH])
    issue_worker_token(
        node_dirs[NORTH], "etl-1", ("*/**",), "production", now() - 200 * DAY_S, now() - 100 * DAY_S
    )
    async with run_connected_nodes(node_dirs) as nodes:
        await log_in(browser_session, nodes[NORTH], "reader")

        def read_overview(page):
            navigate_to(page, "Overview")
            page.get_by_text("the token for worker etl-1 expired on").wait_for()
            assert "Healthy" not in page.inner_text("#total-node")
            page.click("#to-attention")
            page.locator("#attention li", has_text="etl-1").locator("summary").click()
            return page.inner_text("main")

        text = await browser_session.run_in_first_tab(read_overview)
    assert "comity renew " in text

"""The node's health on the first page, in a real browser."""

from __future__ import annotations

import pytest

from comity.node.clock import DAY_S
from comity.node.node_dir.worker_tokens import issue_worker_token
from comity.node.signing.context import now
from houses import found, inhabited
from page_visits import enter, go, with_page
from world import NORTH

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("browser")]


async def test_something_that_has_ended_stays_a_problem_with_its_command(place, screen):
    homes = found(place, (NORTH,))
    with_page(homes[NORTH])
    issue_worker_token(
        homes[NORTH], "etl-1", ("*/**",), "production", now() - 200 * DAY_S, now() - 100 * DAY_S
    )
    async with inhabited(homes) as houses:
        await enter(screen, houses[NORTH], "reader")

        def overview(page):
            go(page, "Overview")
            page.get_by_text("the token for worker etl-1 expired on").wait_for()
            return page.inner_text("main")

        text = await screen.do(overview)
    assert "comity renew " in text
    assert "healthy" not in text

"""Tests that a request type without a scope rule is rejected instead of bypassing the check."""

import pytest

from comity.node.api.workload_scope import require_workload_access
from comity.node.client import VerificationRequest
from memory_coalition import NORTH, MemoryCoalition
from virtual_time_nodes import run_virtual_nodes


async def test_unlisted_request_type_raises_for_every_caller(autojump_clock):
    async with run_virtual_nodes(MemoryCoalition()) as nodes:
        for workload in ("", "prod"):
            with pytest.raises(TypeError):
                require_workload_access(nodes[NORTH].core, workload, VerificationRequest("plain/a", "passed"))

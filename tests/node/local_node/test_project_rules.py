"""Tests that the local node takes its names and policies from a project's rules, and exits when it is idle."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import trio

from comity.gossip.no_peers import NullTransport
from comity.node.client import NodeClient
from comity.node.client.local_node import EXTERNAL_DOMAIN, LocalNode
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.local_node.project_rules import apply_project_policy
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.run import read_node_directory, run_node
from comity.protocol.errors import ConfigError
from in_process_nodes import create_short_temp_dir
from waiting import PollTimer

IDLE_S = 1.5
"""Longer than the gap between two requests on a busy machine."""
POLICY = """\
rules = "policy.cedar"
[[assets]]
pattern = "clinic.example/patients"
data_class = "health"
[[assets]]
pattern = "*/**"
data_class = "data"
[[purposes]]
name = "survival_study"
"""


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalNode]:
    """The local node of a project whose rules name its organization. Nothing of it is there yet."""
    with create_short_temp_dir() as directory:
        monkeypatch.setenv("XDG_STATE_HOME", str(directory))
        local_node = LocalNode(directory / "project", ruled=True)
        local_node.rules_dir.mkdir(parents=True)
        local_node.state_dir.mkdir(parents=True)
        (local_node.rules_dir / "policy.toml").write_text(POLICY)
        (local_node.rules_dir / "policy.cedar").write_text('@id("all") permit(principal, action, resource);')
        yield local_node


def test_project_rules_set_organization_and_cover_only_its_assets(node: LocalNode) -> None:
    apply_project_policy(node)
    config = read_config(NodeDirectory(node.home).config)
    assert (config.member, config.purpose) == ("clinic.example", "survival_study")
    (policy,) = read_coalition_file(NodeDirectory(node.home).coalition).get_records_by_kind("policy")
    assert b"clinic.example/**" in policy.body_bytes
    assert b"*/**" not in policy.body_bytes.replace(b"clinic.example/**", b"")
    assert EXTERNAL_DOMAIN.encode() not in policy.body_bytes


def test_rule_with_an_unknown_parameter_is_not_applied(node: LocalNode) -> None:
    rules = node.rules_dir / "policy.cedar"
    valid = rules.read_text()
    rule = (
        '@id("a") @mode("defer") @reason("r") @needs("fresh(within=5)") forbid(principal, action, resource);'
    )
    # The first attempt would create the node, and the second would change its rules.
    for _ in range(2):
        rules.write_text(valid + rule)
        with pytest.raises(ConfigError, match="`within`"):
            apply_project_policy(node)
        rules.write_text(valid)
        apply_project_policy(node)


def test_edited_rules_create_new_epoch_and_invalid_rules_change_nothing(node: LocalNode) -> None:
    apply_project_policy(node)
    coalition_bytes = NodeDirectory(node.home).coalition.read_bytes()
    (node.rules_dir / "policy.toml").write_text(POLICY.replace("data_class", "data_clas", 1))
    with pytest.raises(ConfigError, match=r"policy\.toml:4: .*did you mean data_class"):
        apply_project_policy(node)
    assert NodeDirectory(node.home).coalition.read_bytes() == coalition_bytes
    assert node.read_active_digest() != node.compute_rules_digest()
    (node.rules_dir / "policy.toml").write_text(POLICY.replace("health", "private"))
    apply_project_policy(node)
    assert len(read_coalition_file(NodeDirectory(node.home).coalition).epochs) == 2
    assert node.read_active_digest() == node.compute_rules_digest()
    (node.rules_dir / "policy.toml").write_text(POLICY.replace("clinic", "other"))
    with pytest.raises(
        ConfigError, match=r"from clinic\.example to other\.example\. To start over .*, delete"
    ):
        apply_project_policy(node)


@pytest.mark.slow
async def test_local_node_exits_when_idle(node: LocalNode) -> None:
    apply_project_policy(node)
    contents = read_node_directory(NodeDirectory(node.home))
    request_event = trio.Event()

    async def run(task_status: trio.TaskStatus[None]) -> None:
        await run_node(
            contents,
            ready=lambda _: task_status.started(),
            make_transport=lambda _node_contents, _handler: NullTransport(),
            stop=trio.Event(),
            idle_s=IDLE_S,
        )
        request_event.set()

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            await nursery.start(run)
            client = NodeClient(
                NodeDirectory(node.home).socket,
                NodeDirectory(node.home).get_token_path("reader").read_text().strip(),
            )
            start_time = trio.current_time()
            wait = PollTimer(20)
            while trio.current_time() < start_time + 2 * IDLE_S:
                await wait.pause_async()
                await trio.to_thread.run_sync(client.get_status)
            assert not request_event.is_set()
            await request_event.wait()

"""Tests the files from which steps learn what is protected while the node is down."""

import pytest
from structlog.testing import capture_logs

from comity.node.client.node_errors import NodeNotRunningError
from comity.node.client.relation_schemas import RelationsRequest
from comity.node.maintenance import audit_mode_signing
from comity.node.node_dir.node_directory import NodeDirectory
from comity.protocol.errors import ConfigError
from comity.steps.dbt.offline_relations import look_up_relations
from comity.steps.node_access.governed_assets import read_governed_assets
from study_coalitions import NORTH, build_policy_toml, run_study_harness, wait_until_truthy


def fail(*_):
    raise ConfigError("unavailable")


def look_up_offline(home, *outputs):
    return look_up_relations(fail, home, RelationsRequest(list(outputs)))


@pytest.fixture
def harness():
    with run_study_harness() as harness:
        yield harness


def start_node(harness, *patterns):
    node = harness.member(NORTH)
    harness.create_coalition("home", [node], build_policy_toml(dict.fromkeys(patterns, "internal")))
    return node


def test_offline_lookup_agrees_with_policy_and_rejects_incomplete_file(harness):
    node = start_node(harness, "*/feed", "*/out/**", "*/out/shadowed")
    node.stop()
    assert look_up_offline(node.home, "feed", "out/other", "out/shadowed").with_exact_entry == ["feed"]

    file = NodeDirectory(node.home).protected_relations
    for content in (file.read_bytes() + b'{"asset":', b""):
        file.write_bytes(content)
        with pytest.raises(ConfigError, match=file.name):
            look_up_offline(node.home)
        with pytest.raises(NodeNotRunningError, match=file.name):
            look_up_relations(lambda: node.bridge, node.home, RelationsRequest([]))


def test_node_from_earlier_release_needs_no_relations_file(tmp_path):
    (tmp_path / "governed.json").write_text('{"member": "north.example", "patterns": ["*/feed"]}')
    assert look_up_offline(tmp_path).writes == []


def test_outdated_list_of_governed_assets_is_not_used(harness, monkeypatch):
    node = start_node(harness, "*/feed")
    with monkeypatch.context() as patch, capture_logs():
        patch.setattr(audit_mode_signing, "write_file", fail)
        harness.change_policy("home", [node], build_policy_toml({"*/**": "internal"}))
        wait_until_truthy(lambda: not NodeDirectory(node.home).governed.read_bytes())
        node.stop()
    with pytest.raises(ConfigError):
        read_governed_assets(node.home)
    harness.start(node)
    assert read_governed_assets(node.home).is_any_enforced(["other"])

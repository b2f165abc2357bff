"""Tests which records of a coalition file are sent to the running node when a new epoch is joined."""

import pytest

from comity.node.client import NodeClient, NodeNotRunningError
from comity.protocol.serialization.envelope import decode_record
from memory_coalition import NORTH
from study_coalitions import build_policy_toml, run_study_harness


@pytest.mark.slow
def test_node_gets_the_epochs_that_it_lacks_and_no_older_ones(monkeypatch):
    submit_record = NodeClient.submit_record
    sent = []

    def record_and_submit(client, data):
        sent.append(decode_record(data).header)
        return submit_record(client, data)

    def fail(_client, _data):
        raise NodeNotRunningError("The node is not running.")

    with run_study_harness() as harness:
        north = harness.member(NORTH)
        harness.create_coalition("home", [north], build_policy_toml({"*/**": "open"}))
        for version, submit in ((1, submit_record), (2, fail), (3, record_and_submit)):
            monkeypatch.setattr(NodeClient, "submit_record", submit)
            text = build_policy_toml({"*/**": "open"}, ("study", f"purpose{version}"))
            site = harness.write_policy_files("home", text)
            north.comity("policy", "publish", "--policy", site / "policy.toml", "--accept-loss")
        assert [header.number for header in sent if header.kind == "epoch"] == [2, 3]
        assert sum(header.kind == "policy" for header in sent) == 2
        assert north.reader().get_coalition()["epoch"] == 3

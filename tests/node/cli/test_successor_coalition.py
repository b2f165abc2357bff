"""An organization goes on in a new coalition, which names the old one and the versions that it made there."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.node.client import NodeClient
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch
from comity.protocol.bodies.governance import Purpose
from command_line import comity
from houses import found
from organizations import Organization
from ports import free_ports
from world import NORTH, policy_body

pytestmark = pytest.mark.slow
PLAIN = "plain/a"


def make(home: Path, key: Path) -> str:
    """Run a node while it makes one version. Returns the id of its actuation."""
    north = Organization(NORTH, home)
    north.start()
    try:
        assert north.ready()["ready"] is True
        north.comity(
            *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
            *("--class", "data-steward", "--organization-key", key),
        )
        north.make(north.step(PLAIN))
        said = NodeClient.from_directory(home, "reader").get_lineage(PLAIN)
        assert "target" in said
        return said["target"]
    finally:
        north.kill()


def test_lineage_is_carried_as_foreign(place: Path) -> None:
    old = found(place, (NORTH,), policy=policy_body(purposes=(Purpose("study"),)))[NORTH].path
    key = old / "keys/organization.pem"
    before = make(old, key)
    new = place / "new"
    (port,) = free_ports(1)
    comity("node", "init", "--member", NORTH, "--listen", f"127.0.0.1:{port}", "--organization-key", key, new)
    file = place / "successor.toml"
    comity(
        *("coalition", "succeed", old / "coalition.toml", "--card", new / "card.toml"),
        *("--home", new, "--organization-key", key, "--out", file),
    )
    comity("coalition", "join", file, "--home", new)
    epochs = [read_coalition_file(home / "coalition.toml").epochs[0] for home in (old, new)]
    assert decode_epoch(epochs[1]).founded_from == epochs[0].id
    made = make(new, key)
    north = Organization(NORTH, new)
    north.start()
    try:
        assert north.ready()["ready"] is True
        assert north.comity("lineage", "carry", old, "--organization-key", key)["carried"] == 1
        assert north.comity("lineage", "carry", old, "--organization-key", key)["carried"] == 0
        (version,) = north.comity("lineage", "show", PLAIN)["actuations"]
        assert (version["actuation"], version["foreign"]) == (
            made,
            {"coalition": epochs[0].id.hex(), "actuation": before},
        )
    finally:
        north.kill()

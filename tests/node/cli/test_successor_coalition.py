"""Tests moving to a successor coalition, which references the old coalition and the versions written there."""

from __future__ import annotations

from pathlib import Path

import pytest

from comity.node.client import NodeClient
from comity.node.coalition.coalition_file import read_coalition_file
from comity.node.coalition.epoch_signing import decode_epoch
from comity.protocol.bodies.governance import Purpose
from command_line import run_comity
from in_process_nodes import create_coalition
from memory_coalition import NORTH, build_policy_body
from organizations import OrganizationProcess
from ports import find_free_ports

pytestmark = pytest.mark.slow
PLAIN = "plain/a"


def materialize(home: Path, key: Path) -> str:
    """Run a node while it makes one version. Returns the id of its actuation."""
    north = OrganizationProcess(NORTH, home)
    north.start()
    try:
        assert north.wait_until_ready()["ready"] is True
        north.run_command(
            *("credential", "issue", "--subject", "node/n1", "--kind", "automation", "--node-key"),
            *("--class", "data-steward", "--organization-key", key),
        )
        north.materialize_output(north.submit_step(PLAIN))
        lineage = NodeClient.from_directory(home, "reader").get_lineage(PLAIN)
        assert "target" in lineage
        return lineage["target"]
    finally:
        north.kill()


def test_successor_links_previous_coalition_lineage_as_foreign(temp_dir: Path) -> None:
    old = create_coalition(temp_dir, (NORTH,), policy=build_policy_body(purposes=(Purpose("study"),)))[
        NORTH
    ].path
    key = old / "keys/organization.pem"
    before = materialize(old, key)
    new = temp_dir / "new"
    (port,) = find_free_ports(1)
    run_comity(
        "node", "init", "--member", NORTH, "--listen", f"127.0.0.1:{port}", "--organization-key", key, new
    )
    file = temp_dir / "successor.toml"
    run_comity(
        *("coalition", "create-successor", old / "coalition.toml", "--card", new / "card.toml"),
        *("--home", new, "--organization-key", key, "--out", file),
    )
    run_comity("coalition", "join", file, "--home", new)
    epochs = [read_coalition_file(home / "coalition.toml").epochs[0] for home in (old, new)]
    assert decode_epoch(epochs[1]).founded_from == epochs[0].id
    version_id = materialize(new, key)
    north = OrganizationProcess(NORTH, new)
    north.start()
    try:
        assert north.wait_until_ready()["ready"] is True
        assert north.run_command("lineage", "link", old, "--organization-key", key)["carried"] == 1
        assert north.run_command("lineage", "link", old, "--organization-key", key)["carried"] == 0
        (version,) = north.run_command("lineage", "show", PLAIN)["actuations"]
        assert (version["actuation"], version["foreign"]) == (
            version_id,
            {"coalition": epochs[0].id.hex(), "actuation": before},
        )
    finally:
        north.kill()

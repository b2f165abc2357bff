"""Sets up the three temporary members of `comity dev` and runs their first decision.

The setup covers node directories, free ports, the coalition, and credentials. It all happens in one process that has
every member's keys. Don't copy this approach for a real coalition, where each organization keeps its own key and runs
the CLI commands on its own machine.
"""

from __future__ import annotations

import itertools
import secrets
from typing import Final

from comity.node.client import (
    MaterializationRequest,
    NodeClient,
    OutputSpec,
    StartRequest,
    StepRequest,
    StepResponse,
)
from comity.node.coalition.coalition_file import CoalitionFile, write_coalition_file
from comity.node.coalition.governance_files import read_policies, read_taxonomy
from comity.node.dev.folder import (
    AUTHORITY_CLASS,
    COALITION,
    OUTSIDE_DOMAIN,
    OWNER_RULES,
    POLICY,
    PURPOSE,
    REALM,
    RULES,
    TAXONOMY,
    DevFolder,
)
from comity.node.maintenance.new_coalition import CoalitionOptions, create_coalition
from comity.node.maintenance.new_node_directory import NodeDirectoryOptions
from comity.node.node_dir.address import find_bind_problem
from comity.node.node_dir.config import read_config
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.private_files import WORLD_READABLE, write_file
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256

LOOPBACK: Final = "127.0.0.1"
PORTS: Final = range(20_000, 32_000)
"""The port range for the nodes. The OS assigns higher ports to other programs, even while a node is starting."""
FIRST_ASSET: Final = "hello"
FIRST_DECISION_TIMEOUT_S: Final = 30.0
"""The time limit for the first decision. By that point, the nodes are connected and voting."""


def create_dev_coalition(folder: DevFolder) -> CoalitionFile:
    """Create the node directories of the three `comity dev` organizations, and create their coalition.

    Raises:
        `ConfigError`: if a file can't be written, or there are no free ports.
    """
    folder.create_directories()
    site = {
        "taxonomy.toml": TAXONOMY,
        "policy.toml": POLICY,
        "policy.cedar": RULES,
        "owner.cedar": OWNER_RULES,
    }
    for name, text in site.items():
        write_file(folder.policy_dir / name, text.encode(), mode=WORLD_READABLE)
    coalition_spec = CoalitionOptions(
        name=COALITION,
        taxonomy=read_taxonomy(folder.policy_dir / "taxonomy.toml"),
        policies=read_policies([folder.policy_dir / "policy.toml"]),
        classes=(AUTHORITY_CLASS,),
        realms=(REALM,),
        owner_rules=folder.policy_dir / "owner.cedar",
    )
    homes: list[tuple[NodeDirectory, NodeDirectoryOptions]] = []
    for member, port in zip(folder.members, find_free_ports(len(folder.members)), strict=True):
        listen = f"/ip4/{LOOPBACK}/tcp/{port}"
        namespaces = (OUTSIDE_DOMAIN,) if member == folder.first_member else ()
        settings = NodeDirectoryOptions(member.member, "n1", listen, namespaces=namespaces, purpose=PURPOSE)
        homes.append((member.home, settings))
    file, _ = create_coalition(coalition_spec, homes)
    write_coalition_file(folder.coalition, file)
    return file


def find_free_ports(count: int) -> list[int]:
    """Find `count` free loopback ports, starting at a random position in `PORTS`.

    Raises:
        `ConfigError`: if there are not enough free ports.
    """
    first = secrets.randbelow(len(PORTS))
    free = (port for port in (*PORTS[first:], *PORTS[:first]) if find_bind_problem(LOOPBACK, port) is None)
    if len(ports := list(itertools.islice(free, count))) < count:
        raise ConfigError(f"Not enough free ports on {LOOPBACK} in the range {PORTS[0]} to {PORTS[-1]}.")
    return ports


def require_free_port(port: int, remedy: str) -> None:
    """Raise `ConfigError` if a loopback port is in use, or this process is not allowed to bind it."""
    if (problem := find_bind_problem(LOOPBACK, port)) is not None:
        raise ConfigError(f"Can't use port {port} on {LOOPBACK} ({problem}); {remedy}.")


def require_resumable(folder: DevFolder) -> None:
    """Check that the nodes in an existing `comity dev --keep` folder can be started again.

    Raises:
        `ConfigError`: if a node directory is damaged, or a port is in use, for example because the nodes are already
            running.
    """
    for member in folder.members:
        config = read_config(member.home.config)
        if config.member != member.member:
            raise ConfigError(
                f"{member.home.path} is the node directory of {config.member}, but {member.member} was"
                " expected."
            )
        remedy = (
            f"check whether `comity dev` is already running in {folder.path}, and if it isn't, change"
            f" `listen` in {member.home.config}"
        )
        require_free_port(int(config.listen.rpartition("/")[2]), remedy)


def materialize_first_asset(folder: DevFolder) -> StepResponse:
    """Materialize a small sample file as the first member, requesting a permit as a Dagster step would.

    Raises:
        `NodeError`: if the member's node doesn't respond, or the step is not permitted.
        `ConfigError`: if the file can't be written.
    """
    client = NodeClient.from_directory(folder.first_member.home.path, "bridge")
    content = b"Created with the approval of three organizations.\n"
    request = StepRequest(
        orchestrator="comity",
        run="dev",
        step=FIRST_ASSET,
        job="dev",
        code=sha256(content).hex(),
        outputs=[OutputSpec(FIRST_ASSET, media_type="text/plain")],
        purpose=PURPOSE,
        wait_s=FIRST_DECISION_TIMEOUT_S,
    )
    response = client.submit_step(request)
    if response.outcome != "execute":
        return response
    (output,) = response.outputs
    started = client.start_output(StartRequest(response.intent, output.asset))
    write_file(folder.assets / f"{FIRST_ASSET}.txt", content)
    client.record_materialization(
        MaterializationRequest(
            intent=response.intent,
            start=started.start,
            asset=output.asset,
            digest=sha256(content).hex(),
            size=len(content),
            media_type="text/plain",
        )
    )
    return response

"""Implements `comity mcp`, which starts the MCP server for an agent.

The command loads the agent's key, and finds the node's address and an API token, normally in the agent's `.env` file.
It then starts the server in `comity.node.cli.authority.mcp_server`.
"""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import CommonOptions, PassphraseOption, declare_option
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client.agent_client import AgentClient

app = create_command_group()
ENV_FILE_BYTES_MAX: Final = 65_536


@register_command(app, "mcp", "comity mcp --key agent.pem")
def mcp(
    at: CommonOptions,
    key: Annotated[Path, declare_option("FILE", "The agent's private key file.", "--key")],
    passphrase_file: PassphraseOption = None,
) -> None:
    """Run a Model Context Protocol (MCP) server over stdio that lets an agent query governed data.

    The agent's MCP client starts this command. The command reads the node's connection settings from an env
    file next to the key file. For example, if the key is agent.pem, it reads agent.env. Create this file with
    `comity worker issue --agent`.

    If there is no env file next to the key, the command connects to the node by using the COMITY_NODE,
    COMITY_TOKEN, and COMITY_CA environment variables. If those are not set either, it uses the node
    directory.
    """
    from comity.node.client import NodeClient, read_worker_access

    if find_spec("mcp") is None:
        raise ConfigError(
            "This command requires the `mcp` extra. Install it from the same source as Comity:",
            command="pip install '/path/to/comity[mcp]'",
        )
    from comity.node.cli.authority.mcp_server import ToolCaller, serve
    from comity.node.client.agent_client import AgentClient
    from comity.node.node_dir.keystore import load_signing_identity
    from comity.node.node_dir.node_directory import find_node_directory
    from comity.node.node_dir.private_files import read_file
    from comity.node.signing.context import make_passphrase_reader

    identity = load_signing_identity(key, "", passphrase=make_passphrase_reader(passphrase_file))
    env_file = key.with_name(f"{key.name.removesuffix('.pem')}.env")

    def create_client() -> AgentClient:
        """Create a client for the agent's node.

        The settings are read on every call, so that a renewed token takes effect without a restart.
        """
        variables: Any = os.environ
        if env_file.exists():
            lines = read_file(env_file, ENV_FILE_BYTES_MAX)[0].decode("utf-8-sig", "replace").splitlines()
            variables = {name.strip(): value for name, _, value in (line.partition("=") for line in lines)}
        access = read_worker_access(variables) if at.home is None else None
        if access is not None:
            return AgentClient(NodeClient.from_worker_access(access))
        home = find_node_directory(at.home, os.environ)
        if not os.access(home.config, os.R_OK):
            raise ConfigError(
                f"No node is configured for this agent. Ask the node's operator to create {env_file} with:",
                command="comity worker issue NAME --agent --out FILE",
            )
        return AgentClient(NodeClient.from_directory(home.path))

    serve(ToolCaller(identity, create_client))

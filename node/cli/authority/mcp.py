"""`comity mcp`: loads the agent's key, finds its node and token (the `.env` file), and starts `mcp_server`."""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import CommonOptions, PassphraseOption, option
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from comity.node.client.agent_client import AgentClient

app = new_app()
VARIABLES_BYTES_MAX: Final = 65_536


@command(app, "mcp", "comity mcp --key agent.pem")
def mcp(
    at: CommonOptions,
    key: Annotated[Path, option("FILE", "The agent's own private key.", "--key")],
    passphrase_file: PassphraseOption = None,
) -> None:
    """Let an agent query data under policy, with the Model Context Protocol on standard input and output.

    The agent's client starts this command. It finds the node by the file beside the key that ends with `.env`, as
    `comity worker issue --agent` writes it. Without that file it takes the variables of a worker, or else the node
    directory.
    """
    from comity.node.client import NodeClient, worker_access

    if find_spec("mcp") is None:
        raise ConfigError(
            "this command needs the package mcp. Install it from where Comity was installed: pip install"
            " '/path/to/comity[mcp]'"
        )
    from comity.node.cli.authority.mcp_server import Caller, serve
    from comity.node.client.agent_client import AgentClient
    from comity.node.home.home import find_home
    from comity.node.home.keystore import author_from_key
    from comity.node.home.private_files import read_file
    from comity.node.signing.hand import passphrase_from

    author = author_from_key(key, "", passphrase=passphrase_from(passphrase_file))
    beside = key.with_name(f"{key.name.removesuffix('.pem')}.env")

    def client() -> AgentClient:
        """Read for each call, so that a renewed token needs no restart."""
        variables: Any = os.environ
        if beside.exists():
            lines = read_file(beside, VARIABLES_BYTES_MAX)[0].decode("utf-8-sig", "replace").splitlines()
            variables = {name.strip(): value for name, _, value in (line.partition("=") for line in lines)}
        access = worker_access(variables) if at.home is None else None
        if access is not None:
            return AgentClient(NodeClient.of_worker(access))
        home = find_home(at.home, os.environ)
        if not os.access(home.config, os.R_OK):
            raise ConfigError(
                f"no node is named: its operator writes {beside} with `comity worker issue NAME --agent --out FILE`"
            )
        return AgentClient(NodeClient.of_home(home.path))

    serve(Caller(author, client))

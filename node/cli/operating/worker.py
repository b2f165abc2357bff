"""The `comity worker` commands: `issue`, `check`, `list`, and `revoke`.

They manage the tokens of steps and agents that run on other hosts or as other users.
"""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time
from comity.node.cli.terminal.options import (
    CommonOptions,
    JsonOption,
    declare_argument,
    declare_flag,
    declare_number_option,
    declare_option,
)
from comity.node.cli.terminal.output import print_warnings, show_lines, show_rows
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.name_escaping import qualify_asset_pattern

if TYPE_CHECKING:
    from comity.node.signing.context import SigningContext

app = create_command_group(
    "worker", "Manage tokens that let workers run governed steps on other hosts or as other users."
)


NameArgument = Annotated[str, declare_argument("NAME", "Name of the worker, such as etl-1.")]
AssetsOption = Annotated[
    list[str] | None,
    declare_option(
        "PATTERN",
        "Assets that the worker can materialize, such as `partner_export`, 'reports/**' (everything under"
        " reports), or '**' (all assets). Can be repeated.",
    ),
]
AgentOption = Annotated[
    bool,
    declare_flag(
        "--agent",
        "Issue a token for an AI agent. The token works only with `comity mcp`, and the credential issued"
        " for the agent's key determines what the agent may do.",
    ),
]
VariablesFileOption = Annotated[
    Path | None,
    declare_option(
        "FILE", "Write the environment variables to this file, which is readable only by you.", "--out"
    ),
]


@register_command(
    app,
    "issue",
    "comity worker issue etl-1 --asset 'reports/**' --asset released --out worker.env",
    "comity worker issue trial --asset '**' --environment preview/trial --days 7",
    "comity worker issue a1 --agent --out agent.env",
)
def issue(
    at: CommonOptions,
    name: NameArgument,
    asset: AssetsOption = None,
    agent: AgentOption = False,
    realm: Annotated[
        str,
        declare_option(
            "ENV",
            "Environment that the worker runs in: production or preview/NAME.",
            "--environment",
            "--realm",
        ),
    ] = "production",
    days: Annotated[int, declare_number_option(1, 3_650, "Number of days until the token expires.")] = 90,
    out: VariablesFileOption = None,
) -> None:
    """Issue a worker token and print the three environment variables needed to connect to this node.

    You can use the output as an env file or to create a Kubernetes secret. The token is valid immediately and
    is shown only once. To accept workers, the node must have `listen` set in the `workers` section of
    node.toml.
    """
    from comity.node.node_dir.address import find_bind_problem, split_host_port
    from comity.node.node_dir.config import read_config
    from comity.node.node_dir.private_files import write_file
    from comity.node.node_dir.worker_certificates import encode_worker_ca_certificate, list_server_hostnames
    from comity.node.node_dir.worker_tokens import issue_worker_token as issue_token

    if bool(asset) == agent:
        raise ConfigError("Specify either --asset PATTERN (to run steps) or --agent (to use `comity mcp`).")
    signing = at.load_signing_context()
    home = signing.home
    config = read_config(home.config)
    if not config.workers_listen:
        raise ConfigError(
            'This node is not configured to accept workers. Set listen = "0.0.0.0:8411" and names ='
            f' ["HOST"] under [workers] in {home.config}, and then restart the node.'
        )
    if out is not None and out.exists():
        raise ConfigError(f"{out} already exists. Delete it, or specify a different file.")
    assets, warnings = _resolve_asset_patterns(signing, asset or [])
    now = int(time.time())
    expires_at = now + days * DAY_S
    ca = encode_worker_ca_certificate(home, config, now)
    host = list_server_hostnames(config)[0]
    variables = {
        "COMITY_NODE": f"https://{f'[{host}]' if ':' in host else host}:{split_host_port(config.workers_listen)[1]}",
        "COMITY_TOKEN": issue_token(home, name, assets, realm, now, expires_at),
        "COMITY_CA": ca,
    }

    scope = f"{', '.join(assets)} in {realm}" if assets else "comity mcp"
    lines = [
        f"# Worker {name} of {config.member}. Scope: {scope}. Expires {format_time(expires_at)}.",
        *(f"{variable}={value}" for variable, value in variables.items()),
    ]
    value = {"name": name, "assets": list(assets), "realm": realm, "ends": expires_at, "variables": variables}
    value["warnings"] = warnings
    if out is not None:
        write_file(out, "\n".join((*lines, "")).encode(), replace=False)
        lines = [f"Wrote the variables for worker {name} to {out}. The token is not stored anywhere else."]
    if find_bind_problem(*split_host_port(config.workers_listen)) is None:
        # Stdout may be redirected to an env file, so print the message there as a comment.
        not_listening_note = (
            f"The node is not listening on {config.workers_listen} yet. Start or restart the node."
        )
        lines.append(not_listening_note if out is not None else f"# {not_listening_note}")
    show_lines(value, at.as_json, *lines)


def _resolve_asset_patterns(
    signing: SigningContext, patterns: list[str]
) -> tuple[tuple[str, ...], list[str]]:
    """Expand asset patterns to their fully qualified form, and warn about patterns that no policy covers.

    Returns:
        The expanded patterns, and the warnings that were printed.
    """
    from comity.node.signing.known_names import load_known_names

    qualify = partial(
        qualify_asset_pattern,
        member=signing.read_config().member,
        domains=signing.read_member_domains(),
        of_everybody=True,
    )
    assets, known = tuple(dict.fromkeys(map(qualify, patterns))), load_known_names(signing)
    warnings = known.list_asset_warnings(assets) if known is not None else []
    print_warnings(warnings, strict=False)
    return assets, warnings


@register_command(app, "check", "comity worker check")
def check(*, as_json: JsonOption = False) -> None:
    """Check that this worker can connect to its node using COMITY_NODE, COMITY_TOKEN, and COMITY_CA.

    The command verifies the node's certificate and checks that the node accepts the token. It does not run a
    step.
    """
    from comity.node.client import NodeClient, read_worker_access
    from comity.node.client.connections import NODE_VARIABLE

    access = read_worker_access()
    if access is None:
        raise ConfigError(
            f"{NODE_VARIABLE} is not set. Run this command on the worker, with the environment variables"
            " printed by `comity worker issue`."
        )
    member = NodeClient.from_worker_access(access).get_governed_assets().member
    show_lines(
        {"node": access.node, "member": member},
        as_json,
        f"Connected to the node for {member} at {access.node}. The token is valid.",
    )


@register_command(app, "list", "comity worker list", "comity worker list --json")
def list_workers(at: CommonOptions) -> None:
    """List worker tokens, with the assets they can materialize and their expiration times."""
    from comity.node.node_dir.worker_tokens import list_tokens

    now = int(time.time())
    rows = [
        {
            "name": token.name,
            "assets": list(token.assets),
            "realm": token.realm,
            "issued": token.issued,
            "ends": token.ends,
            "in_force": now < token.ends,
        }
        for token in list_tokens(at.load_signing_context().home)
    ]
    show_rows(
        rows,
        at.as_json,
        ("WORKER", "ASSETS", "ENVIRONMENT", "EXPIRES"),
        lambda row: (
            row["name"],
            ", ".join(row["assets"]) or "none (comity mcp only)",
            row["realm"],
            format_time(row["ends"]) if row["in_force"] else f"expired {format_time(row['ends'])}",
        ),
        "No worker tokens found.",
    )


@register_command(app, "revoke", "comity worker revoke etl-1")
def revoke(at: CommonOptions, name: NameArgument) -> None:
    """Revoke a worker's token.

    The node rejects the worker's next request and does not need to be restarted.
    """
    from comity.node.node_dir.worker_tokens import revoke_worker_token as revoke_token

    revoke_token(at.load_signing_context().home, name)
    show_lines({"name": name}, at.as_json, f"Revoked the token for {name}.")

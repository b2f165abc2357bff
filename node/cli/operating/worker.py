"""`comity worker issue`, `check`, `list` and `revoke`: tokens for steps and agents on other hosts or of other users."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import CommonOptions, JsonOption, argument, flag, number, option
from comity.node.cli.terminal.output import show_lines, show_rows, warn
from comity.node.cli.terminal.words import when
from comity.node.clock import DAY_S
from comity.protocol.errors import ConfigError
from comity.protocol.writing.spelling import whole_pattern

if TYPE_CHECKING:
    from comity.node.signing.hand import Hand

app = new_app("worker", "Let programs on other hosts, or of other users, run governed steps.")


NameArgument = Annotated[str, argument("NAME", "The name of the worker, such as etl-1.")]


@command(
    app,
    "issue",
    "comity worker issue etl-1 --asset 'reports/**' --asset released --out worker.env",
    "comity worker issue trial --asset '**' --realm preview/trial --days 7",
    "comity worker issue a1 --agent --out agent.env",
)
def issue(
    at: CommonOptions,
    name: NameArgument,
    asset: Annotated[
        list[str] | None,
        option(
            "PATTERN", "Assets that it may materialize: released, 'reports/**' for all below, '**' for all."
        ),
    ] = None,
    agent: Annotated[
        bool, flag("--agent", "The token is only for `comity mcp`. The agent's key says what it may do.")
    ] = False,
    realm: Annotated[
        str, option("REALM", "The environment in which it works: production, or preview/NAME.")
    ] = "production",
    days: Annotated[int, number(1, 3_650, "Days for which the token is valid.")] = 90,
    out: Annotated[
        Path | None, option("FILE", "Write the variables to this file, which only you can read.", "--out")
    ] = None,
) -> None:
    """Issue a token for a worker, and print the three variables with which it reaches this node.

    The lines are ready for a file with variables, or for a secret of Kubernetes. The node must serve
    workers: set `listen` in the table `workers` of its node.toml. The token is in force at once, and is shown only now.
    """
    from comity.node.home.address import bind_problem, host_and_port
    from comity.node.home.config import read_config
    from comity.node.home.private_files import write_file
    from comity.node.home.worker_certificates import names_of, trusted_by_workers
    from comity.node.home.worker_tokens import issue as issue_token

    if bool(asset) == agent:
        raise ConfigError("give either --asset PATTERN, for steps, or --agent, for `comity mcp`")
    hand = at.hand()
    home = hand.home
    config = read_config(home.config)
    if not config.workers_listen:
        raise ConfigError(
            f'this node serves no workers: set listen = "0.0.0.0:8411" and names = ["HOST"] under [workers] in'
            f" {home.config}, and start the node again"
        )
    if out is not None and out.exists():
        raise ConfigError(f"{out}: this file exists already: remove it, or name another one")
    assets, warnings = _patterns(hand, asset or [])
    now = int(time.time())
    ends = now + days * DAY_S
    ca = trusted_by_workers(home, config, now)
    host = names_of(config)[0]
    variables = {
        "COMITY_NODE": f"https://{f'[{host}]' if ':' in host else host}:{host_and_port(config.workers_listen)[1]}",
        "COMITY_TOKEN": issue_token(home, name, assets, realm, now, ends),
        "COMITY_CA": ca,
    }

    bounds = f"{', '.join(assets)} in {realm}" if assets else "comity mcp"
    lines = [
        f"# Worker {name} of {config.member}: {bounds}, until {when(ends)}.",
        *(f"{variable}={value}" for variable, value in variables.items()),
    ]
    value = {"name": name, "assets": list(assets), "realm": realm, "ends": ends, "variables": variables}
    value["warnings"] = warnings
    if out is not None:
        write_file(out, "\n".join((*lines, "")).encode(), replace=False)
        lines = [f"{out} has the variables of {name}. The token is stored nowhere else."]
    if bind_problem(*host_and_port(config.workers_listen)) is None:
        # Standard output may be the file of the variables, so the line is a comment there.
        idle = f"No node listens on {config.workers_listen} yet: start the node, or restart it."
        lines.append(idle if out is not None else f"# {idle}")
    show_lines(value, at.as_json, *lines)


def _patterns(hand: Hand, typed: list[str]) -> tuple[tuple[str, ...], list[str]]:
    """Return whole patterns of assets, and the printed warnings about those that no policy knows."""
    from comity.node.signing.known_names import known_names

    whole = partial(whole_pattern, member=hand.config().member, domains=hand.domains(), of_everybody=True)
    assets, known = tuple(dict.fromkeys(map(whole, typed))), known_names(hand)
    warnings = known.asset_warnings(assets) if known is not None else []
    warn(warnings, strict=False)
    return assets, warnings


@command(app, "check", "comity worker check")
def check(*, as_json: JsonOption = False) -> None:
    """Check that this worker reaches its node, with the three variables in its environment.

    The command checks the node's certificate, and that the node accepts the token. It does not request a step.
    """
    from comity.node.client import NodeClient, worker_access
    from comity.node.client.connections import NODE_VARIABLE

    access = worker_access()
    if access is None:
        raise ConfigError(
            f"{NODE_VARIABLE} is not set: this command runs in the environment of a worker, with the variables that"
            " `comity worker issue` prints"
        )
    member = NodeClient.of_worker(access).governed_assets().member
    show_lines(
        {"node": access.node, "member": member},
        as_json,
        f"The node of {member} answers at {access.node}, and the token is in force.",
    )


@command(app, "list", "comity worker list", "comity worker list --json")
def list_workers(at: CommonOptions) -> None:
    """List the workers that have a token, with the assets that they may materialize, and until when."""
    from comity.node.home.worker_tokens import list_tokens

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
        for token in list_tokens(at.hand().home)
    ]
    show_rows(
        rows,
        at.as_json,
        ("worker", "may materialize", "environment", "until"),
        lambda row: (
            row["name"],
            ", ".join(row["assets"]) or "nothing: it is for comity mcp",
            row["realm"],
            when(row["ends"]) if row["in_force"] else f"ended {when(row['ends'])}",
        ),
        "No worker has a token.",
    )


@command(app, "revoke", "comity worker revoke etl-1")
def revoke(at: CommonOptions, name: NameArgument) -> None:
    """Revoke the token of a worker. The node refuses its next request, and needs no restart."""
    from comity.node.home.worker_tokens import revoke as revoke_token

    revoke_token(at.hand().home, name)
    show_lines({"name": name}, at.as_json, f"The token of {name} is revoked.")

"""The `comity worker` commands: `issue`, `trust`, `check`, `list`, and `revoke`.

They manage the tokens and trusted workloads of steps and agents that run on other hosts or as other users.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from comity.node.cli.operating import worker_trust_options as trust_options
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.formatting import format_time, shorten_id
from comity.node.cli.terminal.options import (
    CommonOptions,
    JsonOption,
    SigningOptions,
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
    from collections.abc import Sequence

    from comity.node.client import NodeClient
    from comity.node.maintenance.trusted_workloads import WorkloadCredentials
    from comity.node.node_dir.config import Config
    from comity.node.node_dir.worker_tokens import WorkerToken
    from comity.node.signing.context import SigningContext

app = create_command_group(
    "worker",
    "Manage the tokens and trusted workloads that run governed steps on other hosts or as other users.",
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
ReadOption = Annotated[
    bool,
    declare_flag(
        "--read",
        "Issue a read-only token, for running commands such as `comity why` on another machine. The token"
        " covers the records of all assets and environments.",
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
    "comity worker issue dana --read --out dana.env",
)
def issue(
    at: CommonOptions,
    name: NameArgument,
    asset: AssetsOption = None,
    agent: AgentOption = False,
    read: ReadOption = False,
    realm: Annotated[
        str,
        declare_option(
            "ENV",
            "Environment that the worker runs in: production or preview/NAME.",
            "--environment",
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
    from comity.node.node_dir.private_files import write_file
    from comity.node.node_dir.worker_tokens import issue_worker_token as issue_token

    if [bool(asset), agent, read].count(True) != 1:
        raise ConfigError(
            "Specify either --asset PATTERN (to run steps), --agent (to use `comity mcp`), or --read (for"
            " read-only commands)."
        )
    if read and realm != "production":
        raise ConfigError("A read-only token can't be limited to an environment. Remove --environment.")
    signing = at.load_signing_context()
    config = _read_worker_config(signing)
    if out is not None and out.exists():
        raise ConfigError(f"{out} already exists. Delete it, or specify a different file.")
    assets, warnings = _resolve_asset_patterns(signing, asset or [])
    now = int(time.time())
    expires_at = now + days * DAY_S
    variables = _build_variables(signing, config)
    variables["COMITY_TOKEN"] = issue_token(
        signing.home, name, assets, realm, now, expires_at, read_only=read
    )

    scope = f"{', '.join(assets)} in {realm}" if assets else "read-only" if read else "comity mcp"
    lines = [
        f"# Worker {name} of {config.member}. Scope: {scope}. Expires {format_time(expires_at)}.",
        *(f"{variable}={value}" for variable, value in variables.items()),
    ]
    value = {"name": name, "assets": list(assets), "realm": realm, "ends": expires_at, "variables": variables}
    value["warnings"] = warnings
    if out is not None:
        write_file(out, "\n".join((*lines, "")).encode(), replace=False)
        lines = [f"Wrote the variables for worker {name} to {out}. The token is not stored anywhere else."]
    # Stdout may be redirected to an env file, so print the message there as a comment.
    lines += (note if out is not None else f"# {note}" for note in _list_listener_notes(config))
    show_lines(value, at.as_json, *lines)


@register_command(
    app,
    "trust",
    "comity worker trust prod-runs --subject system:serviceaccount:dagster:runs --class production --asset '**'",
    "comity worker trust prod-runs",
)
def trust_workload(
    at: SigningOptions,
    name: NameArgument,
    asset: AssetsOption = None,
    issuer: trust_options.IssuerOption = None,
    subject: trust_options.SubjectOption = None,
    classes: trust_options.ClassesOption = None,
    launcher: trust_options.LauncherOption = None,
    no_launchers: trust_options.NoLaunchersOption = False,
    image: trust_options.ImageOption = None,
    any_image: trust_options.AnyImageOption = False,
    environment: trust_options.EnvironmentOption = None,
    audience: trust_options.AudienceOption = None,
    days: trust_options.DaysOption = None,
    api_server: trust_options.ApiServerOption = None,
    api_token_file: trust_options.ApiTokenFileOption = None,
    ca_file: trust_options.CaFileOption = None,
) -> None:
    """Let a workload, such as a service account's pods, run steps with its platform's OpenID Connect tokens.

    The command issues the workload its own credential in each of your coalitions, and prints the workload's
    environment variables, none of which is secret. A new workload needs --subject, --class, and --asset.

    Run the command again to update the workload. An option that you pass replaces its stored values, and the
    other options keep theirs. With no options, the command issues any missing credentials, for example after
    you join a coalition. Only issuing a credential requires the organization key.
    """
    options = trust_options.TrustOptions(
        issuer=issuer,
        subject=subject,
        classes=classes,
        launcher=launcher,
        no_launchers=no_launchers,
        image=image,
        any_image=any_image,
        environment=environment,
        audience=audience,
        days=days,
        api_server=api_server,
        api_token_file=api_token_file,
        ca_file=ca_file,
    )
    _trust_workload(at, options, name, asset or [])


def _trust_workload(
    at: SigningOptions, options: trust_options.TrustOptions, name: str, patterns: list[str]
) -> None:
    from comity.node.cli.operating.worker_trust import build_workload, build_workload_variables
    from comity.node.maintenance.trusted_workloads import list_workload_credentials, save_workload
    from comity.node.maintenance.workload_checks import list_platform_problems

    signing = at.load_signing_context()
    config = _read_worker_config(signing)
    signing.wait_for_node_startup()
    assets, warnings = _resolve_asset_patterns(signing, patterns)
    worker, trust = build_workload(signing, options, name, assets)
    variables = _build_variables(signing, config) | build_workload_variables(worker, trust)
    problems = save_workload(signing, worker, trust, at.organization_key)
    problems += list_platform_problems(trust)
    print_warnings(problems, strict=False)
    value = _summarize_worker(worker, list_workload_credentials(signing))
    show_lines(
        value | {"audience": trust.audience, "variables": variables, "warnings": warnings + problems},
        at.as_json,
        f"# Workload {name} of {config.member}. Scope: {', '.join(worker.assets)} in {worker.realm}.",
        f"# Subject: {trust.subject}. Issuer: {trust.issuer.url}. Images: {', '.join(trust.images) or 'any'}.",
        f"# Classes: {', '.join(trust.classes)}. Launchers: {', '.join(trust.launchers) or 'none'}.",
        f"# Token audience: {trust.audience}",
        *(f"{variable}={value}" for variable, value in variables.items()),
        *(f"# {note}" for note in _list_listener_notes(config)),
    )


def _read_worker_config(signing: SigningContext) -> Config:
    config = signing.read_config()
    if not config.workers_listen:
        raise ConfigError(
            'This node is not configured to accept workers. Set listen = "0.0.0.0:8411" and names ='
            f' ["HOST"] under [workers] in {signing.home.config}, and then restart the node.'
        )
    return config


def _build_variables(signing: SigningContext, config: Config) -> dict[str, str]:
    """Return a worker's environment variables, with an empty token for the caller to fill in."""
    from comity.node.node_dir.address import split_host_port
    from comity.node.node_dir.worker_certificates import encode_worker_ca_certificate, list_server_hostnames

    host = list_server_hostnames(config)[0]
    port = split_host_port(config.workers_listen)[1]
    return {
        "COMITY_NODE": f"https://{f'[{host}]' if ':' in host else host}:{port}",
        "COMITY_TOKEN": "",
        "COMITY_CA": encode_worker_ca_certificate(signing.home, config, int(time.time())),
    }


def _list_listener_notes(config: Config) -> list[str]:
    from comity.node.node_dir.address import find_bind_problem, split_host_port

    if find_bind_problem(*split_host_port(config.workers_listen)) is not None:
        return []
    return [f"The node is not listening on {config.workers_listen} yet. Start or restart the node."]


def _summarize_worker(worker: WorkerToken, coalitions: Sequence[WorkloadCredentials]) -> dict[str, Any]:
    """Return a worker's JSON. A workload expires with the first of its credentials."""
    import msgspec

    summary = {
        "name": worker.name,
        "kind": "read" if worker.read_only else "token" if worker.assets else "agent",
        "assets": list(worker.assets),
        "realm": worker.realm,
        "issued": worker.issued,
        "ends": worker.ends,
        "in_force": time.time() < worker.ends,
    }
    if worker.trust is None:
        return summary
    statuses = [coalition.get_status(worker.name) for coalition in coalitions]
    return summary | {
        "kind": "workload",
        "ends": min((status.ends for status in statuses if status.ends), default=0),
        "in_force": not worker.trust.is_pending and any(status.state == "active" for status in statuses),
        "trust": msgspec.to_builtins(worker.trust),
        "credentials": msgspec.to_builtins(statuses),
    }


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
    assets = tuple(dict.fromkeys(map(qualify, patterns)))
    known = load_known_names(signing)
    warnings = known.list_asset_warnings(assets) if known is not None else []
    print_warnings(warnings, strict=False)
    return assets, warnings


@register_command(app, "check", "comity worker check")
def check(*, as_json: JsonOption = False) -> None:
    """Check that this worker can connect to its node using COMITY_NODE, COMITY_TOKEN, and COMITY_CA.

    The command verifies the node's certificate and checks that the node accepts the token. For a trusted
    workload, it also checks that the workload has an active credential. It does not run a step.
    """
    from comity.node.client import NodeClient, read_worker_access
    from comity.node.client.connections import NODE_VARIABLE, resolve_outage_wait
    from comity.node.client.platform_tokens import resolve_token

    access = read_worker_access()
    if access is None:
        raise ConfigError(
            f"{NODE_VARIABLE} is not set. Run this command on the worker, with the environment variables"
            " printed by `comity worker issue` or `comity worker trust`."
        )
    resolve_outage_wait()
    client = NodeClient.from_worker_access(access)
    member = client.get_governed_assets().member
    value = {"node": access.node, "member": member}
    lines = [f"Connected to the node for {member} at {access.node}. The token is valid."]
    # A Comity token has two parts, and a platform's token has three.
    if resolve_token(access.token).count(".") > 1:
        value["role"] = _fetch_workload_role(client)
        lines.append(
            "It belongs to a launcher, which can launch a trusted workload's runs but can't run steps."
            if value["role"] == "launcher"
            else "It belongs to a trusted workload that has an active credential."
        )
    show_lines(value, as_json, *lines)


def _fetch_workload_role(client: NodeClient) -> str:
    """Return `launcher` or `workload`, or raise `NodeError` if the workload has no active credential."""
    from comity.node.client import NotFoundError, RoleForbiddenError

    try:
        # The node checks the caller's role and credential before it finds that this step doesn't exist.
        with suppress(NotFoundError):
            client.get_step("0" * 64)
    except RoleForbiddenError:
        return "launcher"
    return "workload"


@register_command(app, "list", "comity worker list", "comity worker list --json")
def list_workers(at: CommonOptions) -> None:
    """List worker tokens and trusted workloads, with the assets they can materialize and their expiration times."""
    from comity.node.node_dir.worker_tokens import list_tokens

    signing = at.load_signing_context()
    workers = list_tokens(signing.home)
    coalitions: list[WorkloadCredentials] = []
    columns = ["WORKER", "ASSETS", "ENVIRONMENT", "EXPIRES"]
    if any(worker.trust for worker in workers):
        from comity.node.maintenance.trusted_workloads import list_workload_credentials

        coalitions = list_workload_credentials(signing)
        columns += ["TRUSTED SUBJECT", "CLASSES", "IMAGES"]
    show_rows(
        [_summarize_worker(worker, coalitions) for worker in workers],
        at.as_json,
        columns,
        lambda row: (
            row["name"],
            ", ".join(row["assets"])
            or f"none ({'read-only' if row['kind'] == 'read' else 'comity mcp only'})",
            "all" if row["kind"] == "read" else row["realm"],
            _format_expiry(row),
            *(_format_trust(row["trust"]) if "trust" in row else ("-", "-", "-")),
        )[: len(columns)],
        "No worker tokens found.",
    )


def _format_trust(trust: dict[str, Any]) -> tuple[str, str, str]:
    images = (shorten_id(image.removeprefix("sha256:")) for image in trust["images"])
    return trust["subject"], ", ".join(trust["classes"]), ", ".join(images) or "any"


def _format_expiry(row: dict[str, Any]) -> str:
    if "trust" in row and row["trust"]["is_pending"]:
        return "update interrupted"
    inactive = [status for status in row.get("credentials", ()) if status["state"] != "active"]
    if inactive:
        return ", ".join(f"credential {status['state']} in {status['coalition']}" for status in inactive)
    if not row["ends"]:
        return "no credential"
    return format_time(row["ends"]) if row["in_force"] else f"expired {format_time(row['ends'])}"


@register_command(app, "revoke", "comity worker revoke etl-1")
def revoke(at: CommonOptions, name: NameArgument) -> None:
    """Revoke a worker's token, or stop trusting a workload.

    The node rejects the worker's next request and does not need to be restarted. The organization key is not
    needed, and the versions that the worker has already written remain valid.
    """
    from comity.node.maintenance.trusted_workloads import revoke_worker

    signing = at.load_signing_context()
    commands = [command + signing.format_key_option() for command in revoke_worker(signing, name)]
    lines = [f"Revoked the token for {name}."]
    if commands:
        lines = [
            f"Revoked {name}. The node rejects its tokens, and the versions that it wrote remain valid.",
            "If the workload was compromised, also revoke its credentials with the organization key:",
            *(f"  {command}" for command in commands),
        ]
    show_lines({"name": name, "commands": commands}, at.as_json, *lines)

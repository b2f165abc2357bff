"""The `comity init` command, which creates an organization's node and its initial policy in one step."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from comity.node.cli.operating.node import PartnersAddressOption
from comity.node.cli.rules.rule_proposals import (
    DagsterOption,
    is_dbt_location,
    print_proposed_rules,
    propose_rules,
)
from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import (
    ClosedOption,
    CommonOptions,
    NewOrganizationKeyOption,
    PassphraseOption,
    declare_argument,
    declare_option,
)
from comity.node.cli.terminal.output import Console, is_terminal, print_output
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER, find_local_node_for_code
from comity.node.messages.escaping import quote_for_shell
from comity.protocol.errors import ConfigError
from comity.protocol.serialization.identifiers import sha256

if TYPE_CHECKING:
    from comity.node.maintenance.new_node_directory import NodeDirectoryOptions
    from comity.node.node_dir.node_directory import NodeDirectory
    from comity.node.node_dir.signing_devices import SigningDevice
    from comity.node.signing.context import SigningContext

app = create_command_group()

DEFAULT_PORT_RANGE: Final = range(14_000, 20_000)
"""The ports from which a default is chosen when `--listen` is omitted. They are below the ephemeral range that
operating systems use for outgoing connections.
"""
_ADOPTION_ADVICE: Final = (
    "To add existing tables to the lineage without rebuilding them, run this after audit mode:"
)
_AUDIT_MODE_STEP: Final = (
    "Next, try the policy in audit mode, which protects nothing. Otherwise, the first run drops withheld columns from"
    " your tables:"
)
_GOVERN_NOTE: Final = (
    "The policy applies once your definitions end with `defs = govern(defs)`, from comity.dagster_bridge."
)
InitialListenOption = Annotated[
    str | None,
    declare_option(
        "ADDRESS",
        "Address (host:port) on which the node listens for partners. If you pass neither this option nor"
        " --address, the node listens on localhost, using a free port derived from your organization's"
        " domain.",
    ),
]


@register_command(
    app,
    "init",
    "comity init clinic-north.example",
    "comity init clinic-north.example --address node.clinic-north.example:4001",
    "comity init clinic-north.example --home /srv/comity --dagster my_project",
    "comity init clinic-north.example --organization-key 'pkcs11:token=comity?module-path=/usr/lib/vendor.so'",
    has_details=True,
)
def init(
    at: CommonOptions,
    member: Annotated[
        str | None,
        declare_argument("DOMAIN", "Your organization's domain. If omitted, you are prompted for it."),
    ] = None,
    dagster: DagsterOption = None,
    closed: ClosedOption = None,
    address: PartnersAddressOption = None,
    listen: InitialListenOption = None,
    organization_key: NewOrganizationKeyOption = None,
    passphrase_file: PassphraseOption = None,
) -> None:
    """Set up your organization's node, keys, and initial policy.

    The command inspects the Dagster project in the current directory or, if there is none, the dbt project and any
    scripts that use `comity.step`. It does not run assets or read any rows. The command then writes a suggested
    policy to the project's `comity` directory and activates that policy. If the directory already contains a
    policy, that policy is used unchanged. Unless you pass --open, the suggested policy is closed,
    which means that exports contain only allowlisted columns.

    The suggested policy treats an asset as an export if Comity's IO manager publishes it to partners, or if
    the name of the asset, its group, or its IO manager contains a word such as `export`. In a plain dbt project, so
    is a model that an exposure reads, if the exposure is an application or suggests a third party. Assets that the
    project reads but does not write are not added to the policy.

    To find an asset's columns, the command checks the asset's `dagster/column_schema` metadata, output type,
    dbt definition, latest materialization, or source code.

    The command also issues a credential for Dagster runs and writes a systemd service unit. You can add
    partners later.
    """
    from comity.node.coalition.initial_policy import TAXONOMY_FILE
    from comity.node.maintenance.new_node_directory import NodeDirectoryOptions, validate_new_node_directory
    from comity.node.maintenance.own_address import derive_listen_address
    from comity.node.maintenance.service_unit import write_service_unit
    from comity.node.node_dir.signing_devices import SigningDevice

    signing = at.load_signing_context(passphrase_file)
    home = signing.home
    key = None if organization_key is None else signing.resolve_key_location(organization_key)
    if home.config.exists():
        raise ConfigError(
            f"{home.path} already contains a node, so nothing was changed. To generate a policy for a"
            " project, run:",
            command=f"comity policy template {RULES_FOLDER} --dagster .",
        )
    domain = member or _prompt_for_domain(at)
    if "." not in domain:
        raise ConfigError(
            f"{domain} does not look like a domain, because it contains no dot. Use your organization's"
            " domain, such as clinic-north.example. It cannot be changed later."
        )
    default_listen = derive_listen_address(address) if address else _choose_listen_address(domain)
    node_spec = NodeDirectoryOptions(
        member=domain, node="n1", listen=listen or default_listen, addresses=tuple(address or ())
    )
    validate_new_node_directory(home, node_spec)
    if isinstance(key, SigningDevice):
        key.check_can_sign()
    base = dagster.parent if dagster is not None and dagster.is_file() else dagster or Path()
    # The policy may be in a parent directory of the project, up to the repository root.
    local_node = find_local_node_for_code(base)
    folder = Path(os.path.relpath(local_node.rules_dir)) if local_node.ruled else base / RULES_FOLDER
    proposed_rules = propose_rules(folder, dagster, as_json=at.as_json, closed=closed)
    _create_node(
        signing, replace(node_spec, organization_key=key), folder / POLICY_FILE, folder / TAXONOMY_FILE
    )
    _save_production_targets(home, proposed_rules["production_targets"])
    value: dict[str, Any] = {
        "home": str(home.path),
        "member": node_spec.member,
        "card": str(home.card),
        "service": str(write_service_unit(home) or ""),
        **proposed_rules,
    }
    print_output(value, at.as_json, lambda out: _print_setup_summary(out, value, home, key))


def _prompt_for_domain(at: CommonOptions) -> str:
    if not at.is_interactive:
        raise ConfigError(
            "Specify your organization's domain. For example:", command="comity init clinic-north.example"
        )
    return str(typer.prompt("Your organization's domain (for example, clinic-north.example)")).strip()


def _choose_listen_address(member: str) -> str:
    """Return a loopback address with a free port, preferring a port derived from the member's domain.

    Deriving the port avoids collisions with other nodes on this machine that may not be running yet.
    """
    from comity.node.dev.coalition_setup import LOOPBACK, find_free_ports
    from comity.node.node_dir.address import find_bind_problem

    port = DEFAULT_PORT_RANGE[
        int.from_bytes(sha256(member.encode(errors="replace"))[:4]) % len(DEFAULT_PORT_RANGE)
    ]
    return f"{LOOPBACK}:{port if find_bind_problem(LOOPBACK, port) is None else find_free_ports(1)[0]}"


def _create_node(
    signing: SigningContext, node_spec: NodeDirectoryOptions, policy: Path, taxonomy: Path
) -> None:
    """Create the node directory and a single-member coalition with the given policy and taxonomy files."""
    from comity.node.coalition.governance_files import read_policies, read_taxonomy
    from comity.node.maintenance.new_coalition import CoalitionOptions, create_coalition

    classes = read_taxonomy(taxonomy)
    (source,) = read_policies([policy])
    # Save the default purpose, so that existing steps keep it if another purpose is added to the policy.
    purpose = source.policy.purposes[0].name if source.policy.purposes else ""
    # Any caller can use the default credential, so avoid the class that is meant for trusted workloads.
    authority_classes = (min(classes.classes, key=lambda entry: entry.name == "production").name,)
    coalition = CoalitionOptions(node_spec.member, classes, [source], authority_classes, consents=False)
    home = signing.home
    is_new = home.is_unused()
    folders = (home.keys, home.tokens, home.path)
    existing_paths = {path for folder in folders for path in folder.glob("*")}
    node_spec = replace(node_spec, purpose=purpose)
    try:
        create_coalition(coalition, [(home, node_spec)], signing.passphrase)
    except BaseException:
        # Remove everything that was created. Otherwise, the next attempt would mistake the partial directory for a
        # node.
        added_paths = {path for folder in folders for path in folder.glob("*")} - existing_paths
        for path in (home.path,) if is_new else added_paths:
            shutil.rmtree(path, ignore_errors=True) if path.is_dir() else path.unlink(missing_ok=True)
        raise


def _save_production_targets(home: NodeDirectory, targets: dict[str, Any]) -> None:
    from comity.node.maintenance.production_targets import write_production_targets

    if targets["names"]:
        write_production_targets(home.config, targets["names"])


def _print_production_targets(out: Console, home: NodeDirectory, targets: dict[str, Any]) -> None:
    names = ", ".join(targets["names"])
    setting = f"`production_targets` in {home.config}"
    if names:
        out.print(
            f"dbt builds with a target other than {names} must be previews. To change this, edit {setting}."
        )


def _print_setup_summary(
    out: Console, value: dict[str, Any], home: NodeDirectory, key: Path | SigningDevice | None
) -> None:
    from comity.node.node_dir.node_directory import ORGANIZATION_KEY
    from comity.node.node_dir.stdin_key import STDIN_KEY

    if value["written"]:
        out.print(f"Created a node for {value['member']} in {home.path}, and a policy in {value['policy']}.")
    else:
        out.print(
            f"Created a node for {value['member']} in {home.path}. The policy in {value['policy']} is now active."
            " The existing file was not modified."
        )
    if key == STDIN_KEY:
        out.print("The organization key was not stored. Back it up, and pass it to each command that signs.")
    elif key is None or isinstance(key, Path):
        out.print(f"Back up {key or home.get_key_path(ORGANIZATION_KEY)}, your organization's signing key.")
    else:
        out.print(
            f"Your organization key is stored at {key.name}. This URI has been saved in the node directory."
        )
    print_proposed_rules(out, value)
    _print_production_targets(out, home, value["production_targets"])
    out.print_details(
        "Changes to the policy take effect only after you publish them:", "  comity policy publish"
    )
    _print_next_step(out, value, home)


def _print_next_step(out: Console, value: dict[str, Any], home: NodeDirectory) -> None:
    """Print how to start the node and send data through it, for the kind of project that was found."""
    from comity.node.maintenance.service_unit import SYSTEM_UNITS
    from comity.node.node_dir.node_directory import HOME_VARIABLE

    has_pipeline = bool(value["locations"] or value["assets"] or value["unread"])
    is_dbt = any(map(is_dbt_location, value["locations"]))
    is_dagster = bool(value["locations"] or value["unread"]) and not is_dbt
    if is_dagster:
        out.print(_GOVERN_NOTE)
    out.print(_AUDIT_MODE_STEP if has_pipeline else "Next, send a table:")
    if os.environ.get(HOME_VARIABLE) != str(home.path):
        out.print(f"  export {HOME_VARIABLE}={quote_for_shell(home.path.absolute())}")
    # In a terminal, the first export starts the node.
    if has_pipeline or not (out.is_brief and is_terminal()):
        out.print("  comity node start --detach")
    if has_pipeline:
        out.print("  comity audit-mode start '*/**'")
    else:
        out.print("  comity export exports/vendor --from TABLE.csv --to vendor.csv")
    if is_dbt:
        _print_dbt_commands(out, value["production_targets"])
    elif is_dagster:
        _print_dagster_details(out, value["locations"])
    elif has_pipeline:
        out.print_details("Then run your scripts that use comity.step (see docs/python.md).")
    if value["service"]:
        out.print_details(
            "To run the node as a systemd service instead:",
            f"  sudo install -m 0644 {quote_for_shell(value['service'])} {SYSTEM_UNITS}/",
            "  sudo systemctl enable --now comity-node",
        )


def _print_dbt_commands(out: Console, targets: dict[str, Any]) -> None:
    option = ""
    if targets["names"] and not targets["in_use"]:
        name, *others = targets["names"]
        option = f" --target {'PRODUCTION_TARGET' if others else quote_for_shell(name)}"
    out.print(f"  comity dbt build{option}")
    out.print_details(_ADOPTION_ADVICE, f"  comity adopt '*'{option}")


def _print_dagster_details(out: Console, locations: list[str]) -> None:
    out.print_details(
        "Before you run Dagster, add these two lines at the end of your definitions file:",
        "  from comity.dagster_bridge import govern",
        "  defs = govern(defs)",
        "If you build your definitions in a function (@definitions), return govern(...) from that function"
        " instead.",
        _ADOPTION_ADVICE,
    )
    if not locations:
        out.print_details("  comity adopt '*' --file FILE    # FILE is your definitions file")
    for location in locations:
        if location.endswith(".py"):
            out.print_details(f"  comity adopt '*' --file {quote_for_shell(os.path.relpath(location))}")
        else:
            out.print_details(f"  comity adopt '*' --module {location}")

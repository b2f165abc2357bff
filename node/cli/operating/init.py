"""`comity init`: make an organization's own node and its first rules, in one command."""

from __future__ import annotations

import os
import shutil
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from comity.node.cli.output.progress import work
from comity.node.cli.output.terminal import Here, argument, command, counted, new_app, option, show, table
from comity.node.client.local_node import POLICY_FILE, RULES_FOLDER, local_node_for
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console

    from comity.node.dev.dagster_processes import Location
    from comity.node.home.home import Home
    from comity.node.maintenance.new_home import NewHome

app = new_app()

PORTS: Final = range(14_000, 20_000)
"""The ports of nodes without --listen. They lie below those that systems give to outgoing connections."""
_SIGNS: Final = ("workspace.yaml", "definitions.py", "dg.toml", "pyproject.toml")
"""A folder without any of these files is not read, unless somebody names it."""
DagsterOption = Annotated[
    Path | None, option("DIR", "The folder of a Dagster project to propose rules for.", "--dagster")
]


@command(
    app,
    "init",
    "comity init clinic-north.example",
    "comity init clinic-north.example --home /srv/comity --dagster my_project",
)
def init(
    at: Here,
    member: Annotated[
        str | None,
        argument("DOMAIN", "Your organization, as its domain. Without it the command asks."),
    ] = None,
    dagster: DagsterOption = None,
    listen: Annotated[
        str | None,
        option(
            "ADDRESS",
            "The address where the node listens for partners: host:port. Default: a free port of this machine "
            "alone, chosen by the organization's name.",
        ),
    ] = None,
) -> None:
    """Make your organization's own node: its home, its keys, and a coalition of one with rules in force.

    If the current folder has a Dagster project, the command reads its definitions. It writes proposed rules to the
    folder `comity` there. They say which columns look personal, and which assets leave the organization. Rules that
    exist in that folder are used as they are.

    Runs of Dagster get a credential, and systemd a service unit. You can add coalitions with partners later.
    """
    from comity.node.coalition.proposed_rules import TAXONOMY_FILE
    from comity.node.maintenance.new_home import NewHome, require_new
    from comity.node.maintenance.service_unit import write_service_unit

    home = at.hand().home
    if home.config.exists():
        raise ConfigError(
            f"{home.path} has a node already, and nothing was changed. To write rules for a project: comity policy"
            f" template {RULES_FOLDER} --dagster ."
        )
    named = member or _asked(as_json=at.as_json)
    if "." not in named:
        raise ConfigError(
            f"{named} has no dot. An organization is named by its domain, such as clinic-north.example, and cannot"
            " change it later"
        )
    wanted = NewHome(member=named, node="n1", listen=listen or _free_address(named))
    require_new(home, wanted)
    base = dagster or Path()
    # Rules can be above the project, up to the root of the repository.
    held = local_node_for(base)
    folder = Path(os.path.relpath(held.rules)) if held.ruled else base / RULES_FOLDER
    proposed = propose_rules(folder, dagster, as_json=at.as_json)
    _found(home, wanted, folder / POLICY_FILE, folder / TAXONOMY_FILE)
    value: dict[str, Any] = {
        "home": str(home.path),
        "member": wanted.member,
        "card": str(home.card),
        "service": str(write_service_unit(home)) if sys.platform == "linux" else "",
        **proposed,
    }
    show(value, at.as_json, lambda out: _say_made(out, value, home))


def _asked(*, as_json: bool) -> str:
    """Ask for the organization's name.

    Raises:
        ConfigError: nobody can answer.
    """
    if as_json or not sys.stdin.isatty():
        raise ConfigError("name your organization by its domain: comity init clinic-north.example")
    return str(typer.prompt("The domain of your organization, e.g. clinic-north.example")).strip()


def _free_address(member: str) -> str:
    """An address of this machine. The port follows from the name, because the node of another home may not run yet."""
    from comity.node.dev.founding import LOOPBACK, free_ports, require_free_port
    from comity.protocol.identifiers import sha256

    port = PORTS[int.from_bytes(sha256(member.encode(errors="replace"))[:4]) % len(PORTS)]
    try:
        require_free_port(port, "")
    except ConfigError:
        return f"{LOOPBACK}:{free_ports(1)[0]}"
    return f"{LOOPBACK}:{port}"


def _found(home: Home, wanted: NewHome, policy: Path, taxonomy: Path) -> None:
    """Make the home, and found a coalition of one under the rules of a folder."""
    from comity.node.coalition.founding import NamedPolicy
    from comity.node.coalition.governance_files import read_policies, read_taxonomy
    from comity.node.maintenance.new_coalition import NewCoalition, found_coalition

    classes, (source,) = read_taxonomy(taxonomy), read_policies([policy])
    # The steps of today keep their purpose when the policy gets another one.
    purpose = source.policy.purposes[0].name if source.policy.purposes else ""
    policies = [NamedPolicy(source.name, source.policy)]
    classes_held = (classes.classes[0].name,)
    coalition = NewCoalition(wanted.member, classes, policies, classes_held, consents=False)
    is_new = home.is_free()
    try:
        found_coalition(coalition, [(home, replace(wanted, purpose=purpose))])
    except BaseException:
        # A home is whole, or it is missing. Otherwise the next try would find a node there.
        if is_new:
            shutil.rmtree(home.path, ignore_errors=True)
        raise


def propose_rules(folder: Path, dagster: Path | None, *, as_json: bool) -> dict[str, Any]:
    """Write the rules that a folder lacks. Return the files, and what was found in the project, as JSON values.

    A policy that exists stays as it is. `additions` has what it lacks for the project, by the file where it belongs.

    Args:
        dagster: the folder of the project. If it is None, the current folder may have one.
    """
    from comity.node.coalition.governance_files import read_policy
    from comity.node.coalition.proposed_rules import additions, proposed_files, write_missing
    from comity.node.dev.dagster_processes import ProjectFailedError

    ruled = (folder / POLICY_FILE).exists()
    with work("reading the Dagster project", as_json=as_json):
        found = _read_project(dagster)
    read = {name: each for name, each in found.items() if not each.problem}
    unread = {name: each.problem.split("\n  ") for name, each in found.items() if each.problem}
    if unread and not read and not ruled:
        name, (problem, *lines) = next(iter(unread.items()))
        raise ProjectFailedError("\n  ".join([f"{name}: {problem}; nothing was made", *lines]))
    tables = tuple({table.asset: table for each in read.values() for table in each.tables}.values())
    lacking: dict[str, str] = {}
    if ruled and tables:
        source = read_policy(folder / POLICY_FILE)
        texts = additions(source.policy, tables)
        lacking = {
            str(path): text
            for path, text in zip((folder / POLICY_FILE, source.rules_path), texts, strict=True)
            if text
        }
    files, notable = proposed_files(tables, {name for each in read.values() for name in each.read})
    return {
        "written": list(map(str, write_missing(folder, files))),
        "ruled": ruled,
        "policy": str(folder / POLICY_FILE),
        "locations": list(read),
        "assets": len(tables),
        "proposals": [] if ruled else [each.value() for each in notable],
        "additions": lacking,
        "unread": [
            {"location": name, "problem": why[0], "traceback": why[1:]} for name, why in unread.items()
        ],
    }


def _read_project(dagster: Path | None) -> dict[str, Location]:
    """The code locations in the named folder, or else in the current folder if it has a Dagster project."""
    from comity.node.dev.dagster_processes import Location, read_tables
    from comity.node.dev.project import NoProjectError, find_projects, require_packages

    if dagster is None and not any(Path(sign).exists() for sign in _SIGNS):
        return {}
    try:
        if dagster is not None and not dagster.is_dir():
            raise ConfigError("there is no such folder; name that of the Dagster project")
        projects = list(find_projects(dagster or Path()))
        require_packages(webserver=False)
    except ConfigError as exc:
        is_other = dagster is None and isinstance(exc, NoProjectError)
        return {} if is_other else {str(dagster or Path.cwd()): Location(problem=str(exc))}
    return read_tables(projects)


def _say_made(out: Console, made: dict[str, Any], home: Home) -> None:
    from comity.node.home.home import HOME_VARIABLE, ORGANIZATION_KEY

    out.print(f"Made the node of {made['member']} in {home.path}. Your organization is a coalition of one.")
    out.print(f"Keep a copy of {home.key(ORGANIZATION_KEY)} elsewhere: it speaks for your organization.")
    out.print(f"The rules in force are in {made['policy']}" + ("." if made["written"] else ", as they were."))
    say_proposals(out, made)
    if os.environ.get(HOME_VARIABLE) != str(home.path):
        out.print("Next, say where the node is. Dagster needs this, too:")
        out.print(f"  export {HOME_VARIABLE}={word(home.path.absolute())}")
    out.print(
        "Policy is enforced from the first run on. Columns that it withholds are then missing in your tables, or"
    )
    out.print(
        "NULL. If you have tables already, observe first: steps run as before, and the node notes what would change:"
    )
    out.print("  comity observe start '*/**'")
    out.print("Start the node:")
    out.print("  comity node start")
    if made["service"]:
        out.print("Or let systemd run it from now on:")
        out.print(f"  sudo systemctl enable --now {word(made['service'])}")
    out.print("Then add two lines at the end of the definitions of your Dagster project:")
    out.print("  from comity.dagster_bridge import govern")
    out.print("  defs = govern(defs)")
    out.print("If a function makes the definitions (@definitions), let it return govern(...) instead.")
    out.print("Tables that exist already get a record with:")
    locations: list[str] = made["locations"]
    if not locations:
        out.print("  comity adopt '*' --file FILE    # the file with your definitions")
    for each in locations:
        place = f"--file {word(os.path.relpath(each))}" if each.endswith(".py") else f"--module {each}"
        out.print(f"  comity adopt '*' {place}")


def say_proposals(out: Console, made: dict[str, Any]) -> None:
    """Print what was found in a project, so that people look at it."""
    for each in made["unread"]:
        out.print(f"Nothing is proposed for the assets of {each['location']}, because {each['problem']}:")
        for line in each["traceback"]:
            out.print(f"  {line}")
    for path, text in made["additions"].items():
        if path.endswith(".toml"):
            out.print(
                f"{path} lacks entries for assets of the project. Add them before its first [[assets]],"
            )
            out.print("because the first entry that matches an asset applies:")
        else:
            out.print(f"These entries need a rule. Add it to {path}:")
        for line in ["", *text.splitlines(), ""]:
            out.print(line)
    if made["additions"]:
        out.print("If your node runs with these rules, bring the change into force:")
        out.print(f"  comity policy publish {word(str(made['policy']))}")
    if not made["assets"] or made["ruled"]:
        return
    out.print(f"The rules were proposed from the {counted(made['assets'], 'asset')} that the project makes.")
    if not made["proposals"]:
        out.print("No column looks personal, and no asset seems to leave the organization.")
        return
    rows = (
        (
            each["asset"],
            ", ".join(each["personal"]) or "-",
            each["leaves"] or "-",
            ", ".join(each["withheld"])
            or ("-" if each["columns_known"] or not each["leaves"] else "columns unknown"),
        )
        for each in made["proposals"]
    )
    out.print("Look at these assets, and correct the rules if they are wrong:")
    table(out, ("ASSET", "LOOKS PERSONAL", "LEAVES THE ORGANIZATION", "WITHHELD"), rows, "")

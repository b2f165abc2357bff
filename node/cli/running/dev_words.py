"""The texts of `comity dev`: the coalition is ready, what to try next, and the result for a project's assets."""

from __future__ import annotations

from typing import Any

from comity.node.cli.terminal.output import Console, table
from comity.node.cli.terminal.words import counted, short
from comity.node.messages.escaping import word


def say_ready(out: Console, made: dict[str, Any], *, runs: bool) -> None:
    """Print that the three nodes run, and what to try.

    Args:
        runs: whether a job or assets are run once and then everything ends. Then there is nothing to try.
    """
    out.print(
        f"Ready after {made['seconds']} s: the coalition {made['coalition_name']} ({short(made['coalition'])}), three"
        f" throw-away members, realm {made['realm']}."
    )
    if runs:
        _say_project(out, made["project"])
        return
    out.print("")
    rows = ((each["member"], each["pid"], each["home"]) for each in made["members"])
    table(out, ("MEMBER", "PROCESS", "HOME"), rows, "")
    out.print("")
    if "first" in made:
        out.print(
            f"A first decision was made, on the asset {made['first']['asset']}: {made['first']['outcome']}."
        )
    if "project" in made:
        _say_project(out, made["project"])
        out.print(f"Dagster's webserver answers on {made['webserver']}")
    _say_next(out, made)


def _say_next(out: Console, made: dict[str, Any]) -> None:
    third = made["members"][-1]
    lines = (
        ("comity node status", "who is in reach, and whether anything can be decided"),
        ("comity decision list", "past decisions; `comity decision show ID` tells who voted what, and why"),
        (
            f"comity lineage show {made['first']['asset'] if 'first' in made else 'ASSET'}",
            "where an asset comes from",
        ),
        ("comity waiting", "what waits, and for what"),
        (
            f"kill {third['pid']}",
            f"{third['member']} fails. A coalition of three tolerates no fault, so new requests are held",
        ),
        (f"comity node start --home {word(third['home'])}", "it comes back, and what was held goes on"),
    )
    out.print("Try, in another terminal:")
    out.print(f"  export COMITY_HOME={word(made['members'][0]['home'])}")
    for command, why in lines:
        out.print(f"  {command}")
        out.print(f"      {why}")
    out.print(f"The rules are in {made['folder']}/site. docs/dev.md says how to go on from here.")
    end = "leaves the folder" if made["kept"] else "removes the folder"
    out.print(f"Ctrl-C ends the nodes and {end}.")


def say_real_stores(out: Console, project: Any) -> bool:
    """Warn about assets whose data go to their real place, also in a trial. Returns whether there are any.

    If the project runs once, only the assets of that run count (`selected`).
    """
    stored = [
        each
        for each in project["assets"]
        if each["stored_by"] and each["asset"] in project.get("selected", (each["asset"],))
    ]
    if not stored:
        return False
    out.print("If the trial makes these assets, their data replace the real data of the project:")
    for each in stored:
        out.print(f"  {each['asset']}: stored by {each['stored_by']}")
    out.print(
        "  To prevent that, end this command. Then select other assets, or configure a store for the trial."
    )
    return True


def _say_project(out: Console, project: Any) -> None:
    assets, jobs = project["assets"], project["jobs"]
    out.print(
        f"The project has {counted(len(assets), 'asset')} to make"
        + (f", and the jobs {', '.join(jobs)}" if jobs else "")
        + ". Its default io_manager is replaced by one that keeps data in this folder."
    )
    out.print(
        "Its code runs as your user, so it could read the keys of these throw-away members. Outside of a trial, give"
        " it a user of its own: docs/operate.md."
    )
    if project["outside"]:
        out.print(
            f"It reads assets that it does not make: {', '.join(project['outside'])}. Steps read them as before, and no"
            " record vouches for them."
        )
        out.print(
            "  A real coalition refuses them if its policy covers them. docs/dev.md says what to do then."
        )
    loose = [each for each in assets if each["unbound"]]
    for each in loose:
        out.print(f"  {each['asset']}: {each['unbound']}")
    if loose:
        out.print(
            "  Their records name no content. docs/dagster-reference.md says how an asset names the place of its data."
        )


def say_end(out: Console, end: dict[str, Any], *, runs: bool) -> None:
    """Print why `comity dev` ended, and the result of a single run, where it `runs` one."""
    if "run" in end:
        _say_run(out, end["run"], end["folder"] if end["kept"] else "")
    elif end["reason"] != "interrupted":
        out.print(f"It ended by itself: {end['reason']}.")
    elif runs:
        out.print("It was interrupted before the run had ended.")
    if end["kept"]:
        out.print(f"{end['folder']} is kept. To continue with it: comity dev --keep {end['folder']}")


def _say_run(out: Console, run: Any, kept: str) -> None:
    table(
        out,
        ("ASSETS", "PARTITION", "OUTCOME", "CONTENT", "INTENT"),
        (
            (
                ", ".join(each["assets"]) or each["step"],
                each["partition"] or "-",
                each["outcome"] + (f" ({', '.join(each['causes'])})" if each["causes"] else ""),
                each["bound"] or "-",
                short(each["intent"]) or "-",
            )
            for each in run["outcomes"]
        ),
        "No asset was made.",
    )
    for each in run["outcomes"]:
        if each["message"]:
            first, *more = each["message"].splitlines()
            out.print(f"{', '.join(each['assets']) or each['step']}: {first}")
            for line in more:
                out.print(line)
    if run["first_made_s"] is not None:
        out.print(
            f"The first governed materialization was recorded {run['first_made_s']} s after the command."
        )
    out.print(f"The run {'has succeeded' if run['success'] else 'has failed'}: {run['run']}")
    if not kept:
        out.print("The files were removed with the folder. To keep them, use --keep DIR.")

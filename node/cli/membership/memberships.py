"""`comity coalition list`, and what `join` and `leave` do in a home with several coalitions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from comity.node.cli.output.terminal import Here, command, new_app, short, show, show_rows
from comity.node.messages.escaping import word
from comity.protocol.errors import ConfigError

if TYPE_CHECKING:
    from rich.console import Console

    from comity.node.coalition.coalition_file import CoalitionFile
    from comity.node.signing.hand import Hand

app = new_app()


@command(app, "list", "comity coalition list", "comity coalition list --json")
def list_coalitions(at: Here) -> None:
    """List the coalitions of this home, with their members. The node does not have to run.

    Other commands take a name or an id of this list with --coalition.
    """
    from comity.node.coalition.founding import epoch_of
    from comity.node.coalition.memberships import belongings, memberships

    hand = at.hand()
    hand.require_made()
    rows: list[dict[str, Any]] = [
        {
            "name": each.belonging.name,
            "coalition": each.belonging.coalition,
            "part": each.belonging.part,
            "epoch": len(each.file.epochs) - 1,
            "members": [member.id for epoch in each.file.epochs[-1:] for member in epoch_of(epoch).members],
            "file": str(each.home.coalition),
            "roots": str(each.home.roots),
        }
        for each in sorted(memberships(hand.home), key=lambda each: each.belonging.name)
    ]
    listed = {row["coalition"] for row in rows}
    rows += [
        {"name": e.name, "coalition": e.coalition, "part": e.part, "epoch": -1, "members": []}
        | {"file": str(home.coalition), "roots": str(home.roots)}
        for home, e in belongings(hand.home).items()
        if e.coalition not in listed
    ]
    show_rows(
        rows,
        at.as_json,
        ("NAME", "ID", "PART", "EPOCH", "MEMBERS"),
        lambda row: (
            row["name"],
            short(row["coalition"]),
            row["part"],
            row["epoch"] if row["members"] else "unknown",
            ", ".join(row["members"]),
        ),
        "This home belongs to no coalition yet: comity coalition join FILE",
    )


def say_further(out: Console, hand: Hand, file: CoalitionFile) -> None:
    """Say what is left to do in a home that has joined one more coalition."""
    from comity.node.client.coalition_choice import label
    from comity.node.coalition.memberships import memberships
    from comity.node.coalition.view import taxonomy_of

    found = {each.home: each.belonging for each in memberships(hand.home)}
    name = word(label(found[hand.home], list(found.values())))
    taxonomy = taxonomy_of(file, file.epochs[-1])
    classes = " or ".join(each.name for each in taxonomy.classes[:4]) if taxonomy is not None else "CLASS"
    out.print(f"This home has {len(found)} coalitions now. Commands take this one with --coalition {name}.")
    out.print(
        f"Runs need a credential in each coalition that decides on them. Choose a class, such as {classes}:"
    )
    out.print(
        f"  comity credential issue --coalition {name} --kind automation --node-key --subject automation/dagster"
        " --class CLASS"
    )


def leave_at_once(at: Here) -> None:
    """Note in the home that the organization takes no part in a coalition any more. A running node reads the note.

    Raises:
        ConfigError: the home has no other coalition.
    """
    from comity.node.coalition.memberships import memberships
    from comity.node.home.owner_files import write_file

    hand = at.hand()
    file = hand.coalition()
    if not any(each.home != hand.home and each.belonging.part == "member" for each in memberships(hand.home)):
        raise ConfigError(
            f"{file.name} is the only coalition of this home: to take no part in it, stop the node"
        )
    write_file(hand.home.left, b"")

    def say(out: Console) -> None:
        out.print(
            f"This home has left {file.name}. Its node keeps the records, and takes part in no decision there."
        )
        out.print(
            "Steps that read data of its other members are refused, because these cannot be asked any more."
        )
        out.print(f"To come back: comity coalition join {word(hand.home.coalition)}")

    show({"name": file.name, "coalition": hand.coalition_id().hex(), "left": True}, at.as_json, say)

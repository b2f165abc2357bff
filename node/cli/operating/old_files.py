"""`comity node prune --out-of-date`: delete the organization's own files of versions that a withdrawal has reached."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import typer

from comity.node.cli.terminal.errors import NEGATIVE, require_yes
from comity.node.cli.terminal.options import Here
from comity.node.cli.terminal.output import Console, show_lines, table
from comity.node.cli.terminal.progress import work
from comity.node.cli.terminal.words import counted, own_name, slot_of
from comity.node.messages.version_states import NOT_REACHED
from comity.protocol.errors import ConfigError
from comity.steps.storage.files.deleting import key_of, old_files


def delete_old_files(at: Here, folder: Path, *, yes: bool) -> None:
    """List the files, ask, delete exactly these, and have the node sign each deletion."""
    if not folder.is_dir():
        raise ConfigError(
            f"--out-of-date: {folder} is not a folder. Give `base` of the IO manager or of comity.Files"
        )
    hand = at.hand()
    client, own = hand.bridge(), hand.config().member
    with work("looking for the files", as_json=at.as_json):
        old = {key_of(each): each for each in client.out_of_date("store")}
        waiting = {
            (each.asset, each.partition, one) for each in client.kept_results() for one in each.digests
        }
        found = old_files(folder.absolute(), old, waiting)
    due = [each for each in found if not each.doubt and (each.places() or not each.version.is_deleted)]
    elsewhere = {key for key, each in old.items() if not each.is_deleted} - {
        key_of(each.version) for each in found
    }
    value: dict[str, Any] = {
        "versions": [
            {"asset": v.asset, "partition": v.partition, "generation": v.generation, "files": each.places()}
            for each in due
            for v in [each.version]
        ],
        "left": [each.doubt for each in found if each.doubt],
        "elsewhere": sorted({asset for asset, *_ in elsewhere}),
        "removed": False,
    }
    if not at.as_json:
        _say(Console(), value, own)
    if due and (yes or at.can_ask):
        if not yes:
            require_yes("Delete these files, and tell the partners?")
        files = 0
        with work("deleting files", as_json=at.as_json) as shown:
            for done, each in enumerate(due):
                shown.told("deleting files", done, len(due))
                files += each.delete(client)
        said = (
            f"Deleted {counted(files, 'file')}. The node has signed that for {counted(len(due), 'version')}."
        )
        show_lines(value | {"removed": True}, at.as_json, said, NOT_REACHED)
    else:
        show_lines(value, at.as_json, *["Nothing was deleted. To delete them, add --yes."] * bool(due))
    if value["left"]:
        raise typer.Exit(NEGATIVE)


def _say(out: Console, value: dict[str, Any], own: str) -> None:
    rows = (
        (own_name(slot_of(each["asset"], each["partition"]), own), each["generation"], file)
        for each in value["versions"]
        for file in each["files"] or ["none is left here"]
    )
    table(out, ("OUT OF DATE", "GENERATION", "FILE"), rows, "This folder has no file that is out of date.")
    for each in value["left"]:
        out.print(f"Not deleted: {each}.")
    for each in value["elsewhere"]:
        out.print(f"{own_name(each, own)} has versions that are out of date, and is not in this folder.")

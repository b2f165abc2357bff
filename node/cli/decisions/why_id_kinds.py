"""Explains which `--id-kind` options a lookup needs on a node that has several kinds of ID."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from comity.node.cli.decisions.why_recipients import name_id_kinds
from comity.node.client.problems import format_truncated_list
from comity.node.client.transfer_schemas import RecipientReport, TransfersResponse
from comity.node.messages.escaping import quote_for_shell, quote_if_needed
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.node_dir.person_search import list_indexed_columns
from comity.protocol.serialization.name_escaping import unescape_asset_names


def describe_kind_choice(
    home: NodeDirectory, transfers: TransfersResponse, report: RecipientReport, arguments: Sequence[str]
) -> str:
    """Return the request to name a kind of ID, or an empty string if the search didn't need one.

    Args:
        arguments: The lookup's other arguments, which a suggested command repeats. They never include the ID.
    """
    if report["id_kinds"] or not report["other_id_kinds"]:
        return ""
    sentences = [
        (
            "This node has several kinds of ID, and the same value can identify different people. Add --id-kind for"
            " each kind that this ID belongs to. The option can be repeated."
        )
    ]
    kinds_by_column = defaultdict[str, list[str]](list)
    for kind, columns in _find_columns(home, transfers).items():
        uses: list[str] = []
        for column, assets in sorted(columns.items()):
            kinds_by_column[column].append(kind)
            uses.append(f"{quote_if_needed(column)} in {format_truncated_list(sorted(assets))}")
        searched = "; ".join(uses) or "none of the data that was sent"
        sentences.append(f"`--id-kind {quote_for_shell(kind)}` searches {searched}.")

    # One column name has several kinds if a list filters it in only some exports.
    for column, kinds in kinds_by_column.items():
        if len(kinds) > 1:
            options = [f"--id-kind {quote_for_shell(kind)}" for kind in kinds]
            command = " ".join(["comity why --subject ID", *options, *map(quote_for_shell, arguments)])
            sentences.append(f"If all {quote_if_needed(column)} columns have the same IDs, run `{command}`.")
    return " ".join(sentences)


def _find_columns(home: NodeDirectory, transfers: TransfersResponse) -> dict[str, dict[str, set[str]]]:
    """Return the assets that were sent, by the name of their kind of ID, and then by their column of that kind."""
    assets: dict[bytes, str] = {}
    for route, listed in transfers.routes:
        asset = quote_if_needed(unescape_asset_names(route.asset.removeprefix(f"{transfers.member}/")))
        assets |= {bytes.fromhex(transfer.record): asset for transfer in listed if transfer.record}
    by_kind = defaultdict[str, dict[str, set[str]]](dict)
    for record, columns in list_indexed_columns(home, assets).items():
        for column in columns:
            by_kind[column.kind].setdefault(column.name, set()).add(assets[record])
    return {name: by_kind[kind] for name, kind in name_id_kinds(home, transfers.member).items()}

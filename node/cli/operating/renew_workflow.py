"""The course of `comity renew`: finds and chooses the endings, asks, has them signed, and prints the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Literal

import typer

from comity.attestation.authority.authoring import SigningIdentity
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.formatting import format_count, format_time_to_minute
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_output, print_table, print_warnings
from comity.node.client import NodeError, NodeNotRunningError
from comity.node.client.expiry_schemas import RENEWAL_S, ExpiringItem
from comity.node.coalition.expiry_messages import format_renewal_command
from comity.node.maintenance import expiry_renewal
from comity.node.maintenance.key_renewal import get_coalition_identity
from comity.node.messages.escaping import quote_for_shell
from comity.node.node_dir.expiry_dismissals import add_expiry_dismissals
from comity.node.node_dir.node_directory import NodeDirectory
from comity.node.signing.context import SigningContext, is_record_id, is_record_id_prefix, now
from comity.node.signing.counterparts import list_coalition_contexts
from comity.protocol.errors import ComityError, ConfigError, DeviceError
from comity.protocol.serialization.envelope import SignedRecord

_ACTION_LABELS: Final = {"renew": "renew", "let end": "let expire", "none": "skip unless specified"}
ALL: Final = "all"


@dataclass(slots=True)
class _RenewalRow:
    """An ending, with the home for its coalition, and what the command does with it."""

    hand: SigningContext
    coalition: str
    ending: ExpiringItem
    action: Literal["renew", "let end", "none"] = "none"
    is_done: bool = False
    until: int = 0
    successor: str = ""
    problem: str = ""

    @property
    def is_due(self) -> bool:
        return self.ending.is_noticed and self.ending.is_due(now(), RENEWAL_S)


def renew_expiring_items(
    at: SigningOptions, names: Sequence[str], key: Path | None, *, lets_end: bool, check: bool, yes: bool
) -> None:
    hand = at.load_signing_context()
    hand.require_node_directory()
    known, is_running, failures = _fetch_expiring_items(
        hand, [hand] if at.coalition else list_coalition_contexts(hand)
    )
    print_warnings(failures, strict=False)
    for row in (row for name in names for row in _find_rows_by_name(known, name)):
        row.action = "let end" if lets_end else "renew"
    for row in known:
        if not lets_end and row.is_due and row.ending.is_default:
            row.action = "renew"
    rows = [row for row in known if row.is_due or row.action != "none"]
    chosen = [row for row in rows if row.action != "none"]
    may_act = not check and (yes or at.is_interactive)
    if not at.as_json:
        _print_renewal_plan(Console(), rows, known)
    if chosen and may_act and not yes:
        things = format_count(len(chosen), "item")
        require_confirmation(
            f"Let {things} expire without further warnings?"
            if lets_end
            else f"Renew {things} with the same terms?"
        )
    if may_act and lets_end:
        add_expiry_dismissals(hand.home, (row.ending.id for row in chosen))
        for row in chosen:
            row.is_done = True
    elif may_act:
        _renew_rows(at, chosen, key, is_running=is_running)
    value = {"endings": list(map(_convert_row_to_dict, rows)), "running": is_running, "warnings": failures}
    print_output(
        value,
        at.as_json,
        lambda out: _print_renewal_results(out, rows, has_acted=may_act, is_running=is_running),
    )
    if failures or (rows if check else not all(row.is_done for row in chosen)):
        raise typer.Exit(NEGATIVE)


def _fetch_expiring_items(
    hand: SigningContext, hands: Sequence[SigningContext]
) -> tuple[list[_RenewalRow], bool, list[str]]:
    """The endings in some coalitions, whether the node runs, and a sentence for each coalition that gave none."""
    rows, failures = list[_RenewalRow](), list[str]()
    hand.wait_for_node_startup()
    for within in hands:
        name = within.read_coalition_file().name
        try:
            rows += (
                _RenewalRow(within, name, ending)
                for ending in within.create_reader_client().list_expiring_items()
            )
        except NodeNotRunningError:
            return _read_items_from_stopped_node(hand.home, hands)
        except NodeError as exc:
            failures.append(
                f"Could not get the expiring items in {name} from the node. Restart the node and try again."
                f" Details: {exc.message}"
            )
    return rows, True, failures


def _read_items_from_stopped_node(
    home: NodeDirectory, hands: Sequence[SigningContext]
) -> tuple[list[_RenewalRow], bool, list[str]]:
    from comity.node.coalition.expiring_items import list_expiring_items
    from comity.node.offline_signing import open_stopped_node

    rows, failures = list[_RenewalRow](), list[str]()
    with open_stopped_node(home) as opened:
        cores = {core.coalition: core for core in opened.values()}
        for within in hands:
            core, name = cores.get(within.read_coalition_id()), within.read_coalition_file().name
            if core is None:
                failures.append(f"Could not open coalition {name}. Run `comity node doctor` to find out why.")
            else:
                rows += (
                    _RenewalRow(within, name, ending)
                    for ending in list_expiring_items(core, for_renewal=True)
                )
    return rows, False, failures


def _find_rows_by_name(known: Sequence[_RenewalRow], name: str) -> list[_RenewalRow]:
    """The rows with an id or a name. A name means the things that are due, if any of them is."""
    if name == ALL:
        return [row for row in known if row.is_due]
    by_id = [
        row
        for row in known
        if (is_record_id_prefix(name) or is_record_id(name)) and row.ending.id.startswith(name)
    ]
    by_name = [
        row
        for row in known
        if name in (row.ending.name, row.ending.name.removeprefix(f"{row.ending.member}/"))
    ]
    rows = (
        by_id
        or [row for row in by_name if row.is_due]
        or [row for row in by_name if row.ending.is_noticed]
        or by_name
    )
    if not rows:
        raise ConfigError(
            f"No renewable item matches {name!r:.80}. It may have already been renewed or revoked, or its"
            " lifetime may be less than a week. To list expiring items, run:",
            command="comity renew --check",
        )
    return rows


def _renew_rows(
    at: SigningOptions, rows: Sequence[_RenewalRow], key: Path | None, *, is_running: bool
) -> None:
    by_hand = defaultdict[SigningContext, list[_RenewalRow]](list)
    for row in rows:
        row.problem = row.ending.obstacle
        if not row.problem and row.ending.needs_key == "organization":
            by_hand[row.hand].append(row)
    signed: list[tuple[SigningContext, list[tuple[ExpiringItem, SignedRecord, int]]]] = []
    author: SigningIdentity | None = None
    for hand, own in by_hand.items():
        author = author or hand.load_organization_identity(at.organization_key, hand.read_coalition_id())
        with _record_error_on_rows(own):
            within = get_coalition_identity(author, hand, at.organization_key)
            signed.append((hand, expiry_renewal.sign_renewals(hand, within, [row.ending for row in own])))
    # Nothing is written before the last signature: the key may be in a device that fails.
    for hand, successors in signed:
        with _record_error_on_rows(by_hand[hand]):
            expiry_renewal.deliver_renewals(
                hand, [record for _, record, _ in successors], is_running=is_running
            )
            for ending, record, until in successors:
                row = next(row for row in by_hand[hand] if row.ending is ending)
                row.is_done, row.successor, row.until = True, record.id.hex(), until
    for row in (row for row in rows if not row.is_done and not row.problem):
        with _record_error_on_rows([row]):
            _renew_without_organization_key(row, key, is_running=is_running)


def _renew_without_organization_key(row: _RenewalRow, key: Path | None, *, is_running: bool) -> None:
    if row.ending.kind == "token":
        row.until = expiry_renewal.renew_worker_token(row.hand, row.ending)
    elif not is_running:
        raise ConfigError("The node must be running to renew this item. Start the node and try again.")
    elif row.ending.kind == "offer":
        row.until = expiry_renewal.renew_offer(row.hand, row.ending)
    elif key is None:
        raise ConfigError("Specify the key that signed this item with --key FILE.")
    else:
        record, row.until = expiry_renewal.renew_as_holder(row.hand, row.ending, key)
        row.successor = record.id.hex()
    row.is_done = True


@contextmanager
def _record_error_on_rows(rows: Sequence[_RenewalRow]) -> Generator[None]:
    """Note an error as the problem of some rows. A failure of the device ends the command."""
    try:
        yield
    except DeviceError:
        raise
    except ComityError as exc:
        for row in rows:
            row.problem = str(exc)


def _convert_row_to_dict(row: _RenewalRow) -> dict[str, Any]:
    ending = row.ending
    named = {
        "id": ending.id,
        "kind": ending.kind,
        "name": ending.name,
        "coalition": row.coalition,
        "ends": ending.ends,
    }
    done = {"done": row.is_done, "until": row.until, "successor": row.successor}
    return named | {"action": row.action} | done | {"problem": row.problem or ending.obstacle}


def _print_renewal_plan(out: Console, rows: Sequence[_RenewalRow], known: Sequence[_RenewalRow]) -> None:
    later = min(
        (row.ending for row in known if row.ending.is_noticed), key=lambda ending: ending.ends, default=None
    )
    upcoming = (
        f" The next item to expire is {later.what}, on {format_time_to_minute(later.ends)}."
        if later is not None
        else ""
    )
    lines = (
        (
            row.ending.id[:12],
            row.ending.kind,
            row.ending.name,
            row.coalition if row.ending.coalition else "-",
            f"{'expired ' if row.ending.ends <= now() else ''}{format_time_to_minute(row.ending.ends)}",
            _ACTION_LABELS[row.action],
        )
        for row in rows
    )
    print_table(
        out,
        ("ID", "KIND", "NAME", "COALITION", "EXPIRES", "ACTION"),
        lines,
        f"Nothing needs to be renewed yet.{upcoming}",
    )
    if any((row.ending.kind, row.action) == ("offer", "renew") for row in rows):
        out.print(
            "Renewing an offer created with --cut takes a new data cut, which includes the rows added since"
            " the last one. If only a few rows were added, many aggregates will be withheld. Run `comity"
            " offer` to see how many new rows are pending."
        )


def _print_renewal_results(
    out: Console, rows: Sequence[_RenewalRow], *, has_acted: bool, is_running: bool
) -> None:
    for row in sorted(rows, key=lambda row: not row.is_done):
        ending = row.ending
        what = f"{ending.what} in {row.coalition}" if ending.coalition else ending.what
        if row.is_done and row.action == "let end":
            out.print(
                f"Silenced expiration warnings for {what}. Steps that depend on it will still log warnings,"
                " and will stop running once it expires."
            )
        elif row.is_done:
            successor = f" Its new ID is {row.successor[:16]}." if ending.kind == "credential" else ""
            out.print(f"Renewed {what} until {format_time_to_minute(row.until)}.{successor}")
        elif problem := row.problem or ending.obstacle:
            out.print(f"Could not renew {what}: {problem}")
        elif row.action == "none":
            out.print(
                f"To renew {what}, run:",
                f"  {format_renewal_command(replace(ending, is_default=False), row.hand.home)}",
            )
    if any(row.problem or (row.action == "none" and not row.ending.is_default) for row in rows):
        out.print("If an item is no longer needed, you can let it expire:", "  comity renew --let-expire ID")
    if not has_acted and any(row.action != "none" for row in rows):
        out.print("Nothing was changed. Run `comity renew` in an interactive terminal, or add --yes.")
    if not is_running and any(row.is_done for row in rows):
        out.print(
            "The node is not running. To start it, run:",
            f"  comity node start --detach --home {quote_for_shell(rows[0].hand.home.path)}",
        )

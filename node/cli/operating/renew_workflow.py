"""Implements `comity renew`: selects expiring items, prompts for confirmation, renews them, and prints the result."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Literal

import typer

from comity.attestation.authority.authoring import SigningIdentity
from comity.libraries.phrases import format_count
from comity.node.cli.terminal.errors import NEGATIVE, require_confirmation
from comity.node.cli.terminal.formatting import format_time_to_minute
from comity.node.cli.terminal.options import SigningOptions
from comity.node.cli.terminal.output import Console, print_output, print_table, print_warnings
from comity.node.client import NodeError, NodeNotRunningError
from comity.node.client.expiry_schemas import RENEWAL_WINDOW_S, ExpiringItem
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
    """One expiring item in `comity renew`, such as a certificate, and what the command does with it.

    The row also contains the context needed to sign records in the item's coalition.
    """

    signing: SigningContext
    coalition: str
    item: ExpiringItem
    action: Literal["renew", "let end", "none"] = "none"
    is_done: bool = False
    until: int = 0
    successor: str = ""
    problem: str = ""

    @property
    def is_due(self) -> bool:
        return self.item.is_noticed and self.item.is_due(now(), RENEWAL_WINDOW_S)


def renew_expiring_items(
    at: SigningOptions, names: Sequence[str], key: Path | None, *, let_expire: bool, check: bool, yes: bool
) -> None:
    signing = at.load_signing_context()
    signing.require_node_directory()
    all_rows, is_running, failures = _fetch_expiring_items(
        signing, [signing] if at.coalition else list_coalition_contexts(signing)
    )
    print_warnings(failures, strict=False)
    for row in (row for name in names for row in _find_rows_by_name(all_rows, name)):
        row.action = "let end" if let_expire else "renew"
    for row in all_rows:
        if not let_expire and row.is_due and row.item.is_default:
            row.action = "renew"
    rows = [row for row in all_rows if row.is_due or row.action != "none"]
    chosen = [row for row in rows if row.action != "none"]
    may_act = not check and (yes or at.is_interactive)
    if not at.as_json:
        _print_renewal_plan(Console(), rows, all_rows)
    if chosen and may_act and not yes:
        item_count = format_count(len(chosen), "item")
        require_confirmation(
            f"Let {item_count} expire without further warnings?"
            if let_expire
            else f"Renew {item_count} with the same terms?"
        )
    if may_act and let_expire:
        add_expiry_dismissals(signing.home, (row.item.id for row in chosen))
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
    signing: SigningContext, signing_contexts: Sequence[SigningContext]
) -> tuple[list[_RenewalRow], bool, list[str]]:
    """Fetch the expiring certificates, credentials, and other items of the given coalitions.

    If the node is stopped, its store is read directly.

    Returns:
        A row for each item, whether the node is running, and an error message for each coalition that couldn't be read.
    """
    rows = list[_RenewalRow]()
    failures = list[str]()
    signing.wait_for_node_startup()
    for coalition_signing in signing_contexts:
        name = coalition_signing.read_coalition_file().name
        try:
            rows += (
                _RenewalRow(coalition_signing, name, item)
                for item in coalition_signing.create_reader_client().list_expiring_items()
            )
        except NodeNotRunningError:
            return _read_items_from_stopped_node(signing.home, signing_contexts)
        except NodeError as exc:
            failures.append(
                f"Could not get the expiring items in {name} from the node. Restart the node and try again."
                f" Details: {exc.message}"
            )
    return rows, True, failures


def _read_items_from_stopped_node(
    home: NodeDirectory, signing_contexts: Sequence[SigningContext]
) -> tuple[list[_RenewalRow], bool, list[str]]:
    from comity.node.coalition.expiring_items import list_expiring_items
    from comity.node.offline_signing import open_stopped_node

    rows = list[_RenewalRow]()
    failures = list[str]()
    with open_stopped_node(home) as open_cores:
        cores = {core.coalition: core for core in open_cores.values()}
        for coalition_signing in signing_contexts:
            core, name = (
                cores.get(coalition_signing.read_coalition_id()),
                coalition_signing.read_coalition_file().name,
            )
            if core is None:
                failures.append(f"Could not open coalition {name}. Run `comity node doctor` to find out why.")
            else:
                rows += (
                    _RenewalRow(coalition_signing, name, item)
                    for item in list_expiring_items(core, for_renewal=True)
                )
    return rows, False, failures


def _find_rows_by_name(all_rows: Sequence[_RenewalRow], name: str) -> list[_RenewalRow]:
    """Return the expiring items whose ID or name matches an argument of `comity renew`.

    If several items have that name, prefer those that are due for renewal.
    """
    if name == ALL:
        return [row for row in all_rows if row.is_due]
    by_id = [
        row
        for row in all_rows
        if (is_record_id_prefix(name) or is_record_id(name)) and row.item.id.startswith(name)
    ]
    by_name = [
        row for row in all_rows if name in (row.item.name, row.item.name.removeprefix(f"{row.item.member}/"))
    ]
    rows = (
        by_id
        or [row for row in by_name if row.is_due]
        or [row for row in by_name if row.item.is_noticed]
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
    rows_by_context = defaultdict[SigningContext, list[_RenewalRow]](list)
    for row in rows:
        row.problem = row.item.obstacle
        if not row.problem and row.item.needs_key == "organization":
            rows_by_context[row.signing].append(row)
    signed: list[tuple[SigningContext, list[tuple[ExpiringItem, SignedRecord, int]]]] = []
    identity: SigningIdentity | None = None
    for signing, context_rows in rows_by_context.items():
        identity = identity or signing.load_organization_identity(
            at.organization_key, signing.read_coalition_id()
        )
        with _record_error_on_rows(context_rows):
            coalition_identity = get_coalition_identity(identity, signing, at.organization_key)
            signed.append(
                (
                    signing,
                    expiry_renewal.sign_renewals(
                        signing, coalition_identity, [row.item for row in context_rows]
                    ),
                )
            )
    # Write nothing until everything is signed, because the key may be on a signing device that fails.
    for signing, successors in signed:
        with _record_error_on_rows(rows_by_context[signing]):
            expiry_renewal.deliver_renewals(
                signing, [record for _, record, _ in successors], is_running=is_running
            )
            for item, record, until in successors:
                row = next(row for row in rows_by_context[signing] if row.item is item)
                row.is_done, row.successor, row.until = True, record.id.hex(), until
    for row in (row for row in rows if not row.is_done and not row.problem):
        with _record_error_on_rows([row]):
            _renew_without_organization_key(row, key, is_running=is_running)


def _renew_without_organization_key(row: _RenewalRow, key: Path | None, *, is_running: bool) -> None:
    if row.item.kind == "token":
        row.until = expiry_renewal.renew_worker_token(row.signing, row.item)
    elif not is_running:
        raise ConfigError("The node must be running to renew this item. Start the node and try again.")
    elif row.item.kind == "offer":
        row.until = expiry_renewal.renew_offer(row.signing, row.item)
    elif key is None:
        raise ConfigError("Specify the key that signed this item with --key FILE.")
    else:
        record, row.until = expiry_renewal.renew_as_holder(row.signing, row.item, key)
        row.successor = record.id.hex()
    row.is_done = True


@contextmanager
def _record_error_on_rows(rows: Sequence[_RenewalRow]) -> Generator[None]:
    """Catch an error in the `with` block, and store its message as the `problem` of each item being renewed.

    An error from the device that stores the signing key is re-raised instead, which aborts the command.
    """
    try:
        yield
    except DeviceError:
        raise
    except ComityError as exc:
        for row in rows:
            row.problem = str(exc)


def _convert_row_to_dict(row: _RenewalRow) -> dict[str, Any]:
    item = row.item
    item_fields = {
        "id": item.id,
        "kind": item.kind,
        "name": item.name,
        "coalition": row.coalition,
        "ends": item.ends,
    }
    result_fields = {"done": row.is_done, "until": row.until, "successor": row.successor}
    return item_fields | {"action": row.action} | result_fields | {"problem": row.problem or item.obstacle}


def _print_renewal_plan(out: Console, rows: Sequence[_RenewalRow], all_rows: Sequence[_RenewalRow]) -> None:
    next_item = min(
        (row.item for row in all_rows if row.item.is_noticed), key=lambda item: item.ends, default=None
    )
    upcoming = (
        f" The next item to expire is {next_item.what}, on {format_time_to_minute(next_item.ends)}."
        if next_item is not None
        else ""
    )
    lines = (
        (
            row.item.id[:12],
            row.item.kind,
            row.item.name,
            row.coalition if row.item.coalition else "-",
            f"{'expired ' if row.item.ends <= now() else ''}{format_time_to_minute(row.item.ends)}",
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
    if any((row.item.kind, row.action) == ("offer", "renew") for row in rows):
        out.print(
            "Renewing an offer created with --cut takes a new data cut, which includes the rows added since"
            " the last one. If only a few rows were added, many aggregates will be withheld. Run `comity"
            " offer` to see how many new rows are pending."
        )


def _print_renewal_results(
    out: Console, rows: Sequence[_RenewalRow], *, has_acted: bool, is_running: bool
) -> None:
    for row in sorted(rows, key=lambda row: not row.is_done):
        item = row.item
        description = f"{item.what} in {row.coalition}" if item.coalition else item.what
        if row.is_done and row.action == "let end":
            out.print(
                f"Silenced expiration warnings for {description}. Steps that depend on it will still log warnings,"
                " and will stop running once it expires."
            )
        elif row.is_done:
            successor = f" Its new ID is {row.successor[:16]}." if item.kind == "credential" else ""
            out.print(f"Renewed {description} until {format_time_to_minute(row.until)}.{successor}")
        elif problem := row.problem or item.obstacle:
            out.print(f"Could not renew {description}: {problem}")
        elif row.action == "none":
            out.print(
                f"To renew {description}, run:",
                f"  {format_renewal_command(replace(item, is_default=False), row.signing.home)}",
            )
    if any(row.problem or (row.action == "none" and not row.item.is_default) for row in rows):
        out.print("If an item is no longer needed, you can let it expire:", "  comity renew --let-expire ID")
    if not has_acted and any(row.action != "none" for row in rows):
        out.print("Nothing was changed. Run `comity renew` in an interactive terminal, or add --yes.")
    if not is_running and any(row.is_done for row in rows):
        out.print(
            "The node is not running. To start it, run:",
            f"  comity node start --detach --home {quote_for_shell(rows[0].signing.home.path)}",
        )

"""The `comity renew` command, which lists and renews expiring and expired items in all coalitions.

The command prompts once for confirmation.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import SigningOptions, declare_argument, declare_flag, declare_option
from comity.protocol.errors import ConfigError

app = create_command_group()


@register_command(
    app, "renew", "comity renew", "comity renew officer/1 visits --yes", "comity renew --let-expire etl-1"
)
def renew(
    at: SigningOptions,
    names: Annotated[
        list[str] | None,
        declare_argument(
            "[NAME]...",
            "Names or IDs of additional items to renew, as shown by `comity renew --check`. Pass `all` to"
            " renew every listed item.",
        ),
    ] = None,
    let_end: Annotated[
        bool,
        declare_flag(
            "--let-expire",
            "Silence expiration warnings for the specified items instead of renewing them.",
        ),
    ] = False,
    key: Annotated[
        Path | None,
        declare_option(
            "FILE", "Private key of the delegator, reviewer, or approver who signed the item.", "--key"
        ),
    ] = None,
    check: Annotated[
        bool,
        declare_flag(
            "--check",
            "List items without renewing them. Exits with status 1 if any item has expired or expires soon.",
        ),
    ] = False,
    yes: Annotated[bool, declare_flag("--yes", "Do not prompt for confirmation.")] = False,
) -> None:
    """Renew certificates, credentials, and consents that have expired or will expire within 30 days.

    By default, the command renews the node's certificate, the credentials of the node and of its trusted
    production workloads, and any consents that your organization has given in advance, in all of your
    coalitions. To renew other items, such as a person's credential, pass their names or IDs. Each item is
    renewed with the same terms and duration, and revoked items are never renewed. The node can be running or
    stopped, and does not need to be restarted.

    To renew a delegation, a code review, or a person's approval, pass the key that signed it with --key.
    """
    from comity.node.cli.operating.renew_workflow import renew_expiring_items

    if check and (yes or let_end or names):
        raise ConfigError(
            "--check only lists items, so it cannot be combined with item names, --let-expire, or --yes."
        )
    if let_end and not names:
        raise ConfigError(
            "--let-expire requires the ID or name of at least one item. To list expiring items, run:",
            command="comity renew --check",
        )
    renew_expiring_items(at, names or [], key, let_expire=let_end, check=check, yes=yes)

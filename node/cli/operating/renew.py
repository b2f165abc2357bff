"""`comity renew`: shows what ends soon or has ended, in all coalitions, asks once, and renews it."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import SigningOptions, argument, flag, option
from comity.protocol.errors import ConfigError

app = new_app()


@command(app, "renew", "comity renew", "comity renew officer/1 visits --yes", "comity renew --let-end etl-1")
def renew(
    at: SigningOptions,
    names: Annotated[
        list[str] | None,
        argument(
            "[NAME]...",
            "Further things to renew, each by its id or name in the list. `all` names all that are listed.",
        ),
    ] = None,
    let_end: Annotated[
        bool, flag("--let-end", "Renew nothing, and stop the warnings about the named things.")
    ] = False,
    key: Annotated[
        Path | None, option("FILE", "The private key of a delegator, reviewer or approver.", "--key")
    ] = None,
    check: Annotated[
        bool, flag("--check", "Only list, and end with status 1 if something ends soon or has ended.")
    ] = False,
    yes: Annotated[bool, flag("--yes", "Do not ask.")] = False,
) -> None:
    """Renew what ends within 30 days or has ended, in all coalitions, on the same terms and for as many days.

    By default it renews the node's certificate and credential, and your standing consents. Other things are renewed if
    you name them. Nothing that was revoked is renewed. The node may run or be stopped, and needs no restart.

    A delegation, a code review or a person's approval needs --key, with the key that signed it.
    """
    from comity.node.cli.operating.renew_course import renew_endings

    if check and (yes or let_end or names):
        raise ConfigError("--check only lists, and cannot be combined with names, --let-end or --yes")
    if let_end and not names:
        raise ConfigError(
            "name the things that may end, by their ids or names in the list of `comity renew --check`"
        )
    renew_endings(at, names or [], key, lets_end=let_end, check=check, yes=yes)

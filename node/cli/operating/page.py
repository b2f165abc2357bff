"""`comity page`: a link that gives one browser access to the web page of the local node."""

from __future__ import annotations

from typing import Annotated

from comity.node.cli.terminal.commands import command, new_app
from comity.node.cli.terminal.options import CommonOptions, flag
from comity.node.cli.terminal.output import show_lines

app = new_app()


@command(app, "page", "comity page", "comity page --look-only", "comity page --home HOME")
def page(
    at: CommonOptions,
    look_only: Annotated[
        bool, flag("--look-only", "Give read-only access: the browser cannot submit signed records.")
    ] = False,
) -> None:
    """Print a link to the node's web page, which shows waiting steps, decisions and connected members.

    The link gives access to one browser, once, within two minutes. The session lasts eight hours, or as many as
    `session_hours` in the table `page` of node.toml says. The node serves the page if `listen` is set there. Other
    machines reach it through a proxy: set `address` in the same table to the proxy's address. The session signs
    nothing: a person signs an approval in the browser with their own key.
    """
    hand = at.hand()
    link = (hand.reader() if look_only else hand.operator()).page_link()
    does = "it can only look" if link["role"] == "reader" else "it can look, and submit what is signed there"
    advice = f"Open it within {link['seconds']} seconds. It works for one browser, once; {does}."
    show_lines(link, at.as_json, link["link"], advice)

"""The `comity page` command, which prints a link that logs one browser in to the node's web UI."""

from __future__ import annotations

from typing import Annotated

from comity.node.cli.terminal.commands import create_command_group, register_command
from comity.node.cli.terminal.options import CommonOptions, declare_flag
from comity.node.cli.terminal.output import show_lines

app = create_command_group()


@register_command(app, "page", "comity page", "comity page --read-only", "comity page --home NODE_DIR")
def page(
    at: CommonOptions,
    look_only: Annotated[
        bool,
        declare_flag(
            "--read-only",
            "Grant read-only access, so that the browser cannot submit signed records.",
        ),
    ] = False,
) -> None:
    """Print a login link for the web UI, which shows waiting steps, decisions, and connected members.

    The link can be used once, in one browser, and expires after two minutes. The login session lasts eight
    hours unless you change `session_hours` in the `page` section of node.toml.

    The node serves the web UI only if `listen` is set in the `page` section of node.toml. To access the web
    UI from other machines, use a reverse proxy and set `address` in the same section to the proxy's address.

    Logging in does not allow anyone to sign records. Approvers use their own private keys, in the browser, to
    sign approvals.
    """
    signing = at.load_signing_context()
    link = (
        signing.create_reader_client() if look_only else signing.create_operator_client()
    ).create_web_ui_link()
    access_note = (
        "The session is read-only"
        if link["role"] == "reader"
        else "The session can view records and submit records signed in the browser"
    )
    advice = f"Open this link within {link['seconds']} seconds. It can be used once, in one browser. {access_note}."
    show_lines(link, at.as_json, link["link"], advice)

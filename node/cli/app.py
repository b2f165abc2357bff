"""The `comity` Typer app with all commands loaded, for generating the manual and for programs that call commands."""

from comity.node.cli.assembly import COMMAND_FOLDERS, build_app

app = build_app(COMMAND_FOLDERS)

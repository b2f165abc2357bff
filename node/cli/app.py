"""`comity` with all of its commands, for the manual and for programs that call them."""

from comity.node.cli.assembly import COMMAND_FOLDERS, build_app

app = build_app(COMMAND_FOLDERS)

"""`comity` with all of its commands, for the manual and for programs that call them."""

from comity.node.cli.assembly import FOLDERS, build_app

app = build_app(FOLDERS)

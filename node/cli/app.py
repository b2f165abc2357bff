"""`comity` with all of its commands, for the manual and for programs that call them."""

from comity.node.cli.assembly import FOLDERS, assembled

app = assembled(FOLDERS)

"""Runs the `comity` command line as `python -m comity.node.cli`."""

from comity.node.cli import main

main()

"""Helpers shared by all CLI commands.

These modules avoid slow imports so that `comity --help` stays fast. `node/cli/terminal/commands.py` registers commands,
`node/cli/terminal/options.py` declares their shared options, `node/cli/terminal/output.py` prints their results, and
`node/cli/terminal/errors.py` converts errors to exit statuses.
"""

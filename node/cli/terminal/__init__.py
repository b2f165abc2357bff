"""The parts that all commands share. They import nothing heavy, so `comity --help` is quick.

`commands` makes a command, `options` has its shared options, `output` prints, and `errors` ends it with a status.
"""

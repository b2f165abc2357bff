"""`scripts/docs`."""

import sys

from manual import reference

for name in sys.argv[2:] or reference.names():
    reference.path_of(name).write_text(reference.generate(name), encoding="utf-8")

"""The full demo, in which four organizations jointly govern real clinical data. See `scripts/demo --help`."""

"""Commands that make, run, check, back up and restore a node, and give workers and browsers access to it."""

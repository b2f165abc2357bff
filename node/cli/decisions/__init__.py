"""Decisions and their reasons: `comity intent`, `decision`, `why`, `cause`, `waiting`, `approve` and `ticket`."""

"""Decisions, and why: `comity intent`, `decision`, `why`, `cause`, `waiting`, `approve`, `code` and `ticket`."""

"""Runs AI agents' queries: a runner process builds the permitted extracts, and a sandbox runs SQL against them."""

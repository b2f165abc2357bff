"""The user-facing messages about decisions.

They explain why a step was restricted, deferred, or refused (causes), what a deferred step is waiting for (needs), and
how to fix the problem (remedies).

The text is in `causes.json`. `node/messages/catalog.py` loads it, and `node/messages/reason_text.py` fills in the
parameters.
"""

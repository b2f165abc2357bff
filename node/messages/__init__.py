"""The user-facing messages about decisions: causes, needs, and remedies.

The text is in `causes.json`. `node/messages/catalog.py` loads it, and `node/messages/reason_text.py` fills in the
parameters.
"""

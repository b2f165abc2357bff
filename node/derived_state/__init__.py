"""Facts that follow from the records and rows of a node, such as the standing of an intent.

These functions of the core only read. `intents` acts on the facts and `views` shows them, so both agree.
"""

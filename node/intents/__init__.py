"""The lifecycle of an intent, from drafting through decision to execution.

This package decides, signs, and writes, whereas `comity.node.derived_state` only reads and `comity.node.views` only
displays. A step passes through `comity.node.intents.drafting`, `comity.node.intents.deciding`, and
`comity.node.intents.execution`. `comity.node.intents.runs` does the same for all steps of a run.
"""

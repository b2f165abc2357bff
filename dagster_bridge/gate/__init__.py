"""The gate: the check that runs before each Dagster step, gets its permit, and limits what it may write.

Start with `govern`. `dagster_bridge/gate/gate.py` requests the node's decision, and
`dagster_bridge/gate/governed_step.py` enforces it.
"""

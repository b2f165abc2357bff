"""Enforces permits on outputs that a project saves in its own stores, which can't stage a version for checking.

`steps/project_stores/enforceable.py` refuses unenforceable outputs before the step runs.
`steps/project_stores/stored_table.py` restricts a value for its store and inspects the store afterward.
`steps/project_stores/stored_content.py` hashes the stored data. `steps/project_stores/spark_frames.py` restricts and
hashes data in Spark.
"""

"""Enforces permits on outputs that a project saves in its own stores, rather than in Comity's.

These stores can't stage a version, that is, hold it back until Comity has checked it.

- `steps/project_stores/enforceable.py` refuses unenforceable outputs before the step runs.
- `steps/project_stores/stored_table.py` removes withheld data from an output, and inspects the store afterward.
- `steps/project_stores/stored_content.py` hashes the stored data.
- `steps/project_stores/spark_frames.py` removes withheld data and computes hashes in Spark.
"""

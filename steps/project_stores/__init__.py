"""Outputs in a project's own stores, which cannot stage a version.

`enforceable` refuses before the work, and `stored_table` restricts a value for its store and looks at the store
afterwards. `stored_content` hashes what a store keeps. `spark_frames` does the work of both in Spark.
"""

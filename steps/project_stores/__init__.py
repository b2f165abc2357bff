"""Outputs in a project's own stores, which cannot stage a version.

`enforceable` refuses before the work, `narrowed_value` restricts a value for its store, and `stored_table` looks at the
store afterwards. `kept_content` hashes what a store keeps.
"""

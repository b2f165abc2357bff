"""The subprocess in which a node checks an uploaded file against its permit, before any partner can fetch it.

The node starts it (see `node/api/upload_checks.py`), so a pipeline can't skip these checks. Spec: docs/spec/sharing.md.
"""

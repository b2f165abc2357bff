"""Implements `comity.step`, which governs a block of code in a script, a notebook, or any orchestrator's task."""

"""Handles execution under a permit: reading inputs, starting work, recording and reporting versions, and copying them."""

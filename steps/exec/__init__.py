"""Implements `comity exec`, which runs any command as a governed step without Dagster.

Start reading at `steps/exec/governed_process.py`.
"""

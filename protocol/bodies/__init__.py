"""Schemas for the bodies of governance, execution, and accountability records, and for decision outcomes."""

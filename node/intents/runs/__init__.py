"""Handles whole runs: decides on them before launch, holds those that must wait, and tracks steps in audit mode."""

"""Drafts an intent for each coalition that decides on a step. Nothing is submitted at this stage."""

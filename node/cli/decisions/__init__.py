"""Commands for making, inspecting, and explaining decisions.

These are `comity intent`, `decision`, `why`, `cause`, `waiting`, `approve`, `code`, and `ticket`.
"""

"""From an ask with its evidence to a vote, and from votes to a decision.

Begin with `judge`; `tally` counts the votes.
"""

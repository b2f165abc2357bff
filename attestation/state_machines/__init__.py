"""The voter and the requester, and the records that they hold.

Begin with `voter` and `requester`: events go in, effects come out.
"""

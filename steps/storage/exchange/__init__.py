"""Copies of versions for partners and from them, in shared folders and in object stores.

Begin with `partner_copies`.
"""

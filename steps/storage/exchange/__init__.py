"""Exchanges copies of asset versions with partners through shared directories and object stores.

Start reading at `steps/storage/exchange/partner_copies.py`.
"""

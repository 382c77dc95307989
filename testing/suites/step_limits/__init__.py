"""Runs the mail examples against their mock provider, which must see their limit."""

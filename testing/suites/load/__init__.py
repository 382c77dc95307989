"""Pauses, kills, overload and bursts on default settings."""

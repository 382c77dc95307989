"""Checks that run real programs behind proxies."""

"""Checks that the programs of the last release's manual keep working."""

"""Selects checks from the table, runs them side by side, and reports the results."""

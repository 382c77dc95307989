"""Checks `docs/operating/traces.md`: one trace in each language, and the timeline of a finished job."""

"""Checks of the SDKs for Python and TypeScript."""

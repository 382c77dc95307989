"""Builds, publishes and tries the packages."""

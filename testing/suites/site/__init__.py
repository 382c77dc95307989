"""Builds and checks the manual and its site."""

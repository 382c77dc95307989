"""The parts of .ci/full-store.py."""

"""The test suites in Python, and what they share. `.ci/tool` runs a module, and the table in `.ci/checks` says when."""

"""The tests of the table and the runner. `.ci/run runner` runs them."""

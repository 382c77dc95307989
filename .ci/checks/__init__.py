"""The project's checks. `table` lists them, and `.ci/run` and `.ci/full` run them."""

"""Generated jobs, and a reference model of their rules. docs/internals/simulation.md describes them."""

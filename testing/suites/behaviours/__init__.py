"""One table of behaviours, which the same program must show in each language and framework."""

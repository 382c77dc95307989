"""The console of `funk state console` in a real browser, against a cluster with TLS."""

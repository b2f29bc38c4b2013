"""The tests that `bgplb verify` runs on a real site: the failover drill and the data path tests."""

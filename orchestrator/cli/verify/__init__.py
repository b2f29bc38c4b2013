"""`bgplb verify`: acceptance tests of a pool's data path and failover."""

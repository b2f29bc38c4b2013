"""etcd access: the `Store` protocol and its client, key layout, watch cache, leases, heartbeats and election."""

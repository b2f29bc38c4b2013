"""A daemon's presence in etcd: its lease, heartbeat, registration and the leader election."""

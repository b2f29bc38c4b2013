"""The etcd client: the one implementation of `Store`, and etcd's administrative calls."""

"""Keeps the manifests and the join records the same on all servers of a site, through etcd."""

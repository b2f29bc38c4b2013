"""Builds the site status, its health summary, the failover history and the status web page from the data in etcd."""

"""The etcd cluster of a site: member settings, first start, migration and growth."""

"""A site with several servers: their roster, their etcd members, and how a server joins and leaves."""

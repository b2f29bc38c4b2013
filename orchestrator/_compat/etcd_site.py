"""The released module `orchestrator.cli.etcd_site`. Its names are in `fsm._compat.tables.cli`."""

"""Backs a server up by itself to its gateways, and gets the backups and revocations back for a new server."""

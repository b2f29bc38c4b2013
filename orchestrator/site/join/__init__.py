"""Joining gateways by token: the protocol, the server's records and endpoint, and the client."""

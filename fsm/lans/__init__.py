"""Learns which gateways share a LAN, that is, reach the same hosts at the same addresses.

Equal address ranges prove nothing, and nor does a reply from another gateway's address. `links` says what does, and
`learning` has the gateways gather it and keeps the LANs up to date.
"""

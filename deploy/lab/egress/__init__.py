"""The egress lab, in which tenants reach the internet over an SRv6 network and SNAT on the gateways."""

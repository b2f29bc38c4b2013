"""`bgplb expose`: forward public ports to services on or behind the gateways."""

"""bgplb's nftables tables, and the analysis of foreign rules that interfere with them."""

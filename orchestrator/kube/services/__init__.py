"""LoadBalancer Services: their addresses, ports and annotations."""

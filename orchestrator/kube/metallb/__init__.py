"""The objects through which MetalLB assigns a pool's addresses."""

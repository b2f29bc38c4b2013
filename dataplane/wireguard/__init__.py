"""WireGuard devices and keys: one interface with two backends, the kernel module and wireguard-go."""

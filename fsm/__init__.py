"""The pure failover logic: state machines, gateway health, placement and desired state. No I/O, clock or randomness."""

"""The state machine of an address pool: its table, the events that follow from observations, and their effects."""

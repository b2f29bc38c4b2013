"""Adapters for released names that have no direct successor. Only the tables of `fsm._compat` refer to them."""

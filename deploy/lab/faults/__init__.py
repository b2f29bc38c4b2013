"""Fault injection. `catalog` lists every fault; the other modules implement them."""

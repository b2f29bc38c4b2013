"""Plays commands and faults in the home lab, and compares real packets with a model after each step."""

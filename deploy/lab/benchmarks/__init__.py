"""The benchmarks of `bgplb lab bench`."""

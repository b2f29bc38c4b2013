"""The checks of `bgplb doctor` for a host, its daemons and a cluster. Every failure comes with a suggested fix."""

"""The `bgplb` command, one module per subcommand. Heavy modules are imported lazily to keep startup fast."""

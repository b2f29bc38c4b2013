"""Host facilities: namespaces, capabilities, sysctls, subprocesses and files."""

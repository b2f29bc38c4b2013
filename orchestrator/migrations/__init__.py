"""Opens what earlier releases stored: records in etcd, files, Secrets, and what they left on a host.

This is the only package that names a release. Other modules know only the current formats, and call a migration where
they load data.
"""

"""Site setup: the site file's schema, the host bundles generated from it, and their installation."""

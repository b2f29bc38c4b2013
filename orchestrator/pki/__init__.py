"""The site's public key infrastructure: keys and requests, the certificate authority, and its folder."""

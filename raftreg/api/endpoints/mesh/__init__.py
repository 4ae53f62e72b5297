"""The routes of mutual TLS: the certificate authority and intentions."""

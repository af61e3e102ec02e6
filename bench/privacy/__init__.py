"""Attacks on uploads and releases, and audits of what protects them."""

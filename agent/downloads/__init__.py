"""Fetches base models and releases from the site, and keeps them current."""

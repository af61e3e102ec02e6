"""Checks and splits the hospital's images, and records which patients were used. Nothing here sends data."""

"""Enforces patients' consent: the agent sends no vector or report that was computed from an excluded image.

Start reading at `guard`, which explains the checks.
"""

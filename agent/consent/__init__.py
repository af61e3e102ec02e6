"""Enforces patients' consent: a vector or report is never sent if one of the images behind it has been excluded.

Start reading at `guard`, which explains the checks.
"""

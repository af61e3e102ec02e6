"""Enforces patients' consent: once an image is excluded, the agent sends no vector or report that was computed from it.

An image is excluded if, for example, its patient objects or the hospital deletes it. Start reading at `guard`.
"""

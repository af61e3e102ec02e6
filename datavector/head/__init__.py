"""The classification head, fitted in closed form from feature statistics."""

"""The programs that stand on the library. Only the commands import them."""

"""The programs that stand on the library. Only the commands and the public API import them."""

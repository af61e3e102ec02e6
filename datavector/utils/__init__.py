"""General helpers: files, console, logging, names, and CPU and memory limits."""

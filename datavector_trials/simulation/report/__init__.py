"""What a simulation reports: scores with confidence intervals, tables, charts and the verdict."""

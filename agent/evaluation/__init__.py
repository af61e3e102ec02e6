"""Local evaluation: dataset checks, splits, and comparisons of models. Nothing in this package sends data."""

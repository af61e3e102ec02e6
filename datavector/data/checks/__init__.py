"""Data quality checks on a dataset's index, files and pixels. Every check returns a list of `Remark`s."""

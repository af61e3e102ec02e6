"""Data quality checks on a dataset's index, files and pixels, which `datavector check` reports as `Remark`s."""

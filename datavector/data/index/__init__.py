"""Index and label a dataset's files, from an image folder or a manifest (a table of files and labels)."""

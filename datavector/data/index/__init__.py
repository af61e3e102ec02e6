"""Index and label the files of a dataset, from an image folder or a manifest."""

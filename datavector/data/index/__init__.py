"""List and label the files of a data set, from a folder or a manifest."""

"""The hospital's images: their check, their splits, and the record of which have trained. Nothing here sends data."""

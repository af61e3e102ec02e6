"""What a release says to people: its report and its model card, rendered from `release.json`."""

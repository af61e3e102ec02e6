"""What a simulation starts from: the images of each hospital, the test set and the base model."""

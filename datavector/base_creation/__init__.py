"""`datavector base create`: from pretrained weights to a base model. `create_and_warm_start` has the steps in order."""

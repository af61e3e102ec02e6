"""Network architectures. `datavector.base_creation` finds and loads their pretrained weights."""

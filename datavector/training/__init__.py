"""Work that needs torch: fine-tuning (`train`), making a base model (`create`, `teach`), asking a network (`answers`).

Networks themselves are built in `datavector.backbones.factory`; merging their weights belongs to `datavector.merge`.
"""

"""The classification head (the final linear layer), without torch.

Every head is fitted by `LinearHead.fit`, a closed-form ridge classifier: the shared head of a base model (`shared`),
the head of a release, and that of a hospital's own model.
"""

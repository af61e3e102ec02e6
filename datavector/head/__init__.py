"""The classification head (the final linear layer), without torch.

`LinearHead.fit`, a closed-form ridge classifier, fits the shared head of a base model (`shared`), and the head of a
hospital's own model. `adaptation` turns the shared head into the head of a release.
"""

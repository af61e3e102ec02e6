"""A model's answers in a hospital's archive of DICOM: what is written (`result`), and the node that is asked (`node`).

The node takes studies from the archive, has a model answer, and sends the answers back into their studies.
"""

"""PACS integration: a DICOM listener that receives studies, runs a model, and stores the results in the same study.

`listener` is the main loop, `dimse` the network layer, and `result_objects` builds the DICOM objects. In released
names, such as `ArchiveSettings`, "archive" means the PACS.
"""

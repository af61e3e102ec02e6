"""Read pixels from DICOM, NIfTI, video and common image files."""

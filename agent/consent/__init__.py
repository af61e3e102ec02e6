"""Patients' consent: no work leaves the hospital that has read an image which is excluded by then. Start at `guard`."""

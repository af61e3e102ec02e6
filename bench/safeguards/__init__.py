"""How often screening, the data check and the OOD detector err."""

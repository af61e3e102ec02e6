"""Training recipes, backbones, heads, and the statistics that judge them."""

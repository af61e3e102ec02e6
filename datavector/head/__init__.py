"""The classification head (the final linear layer), fitted in closed form from per-class sums of its input features."""

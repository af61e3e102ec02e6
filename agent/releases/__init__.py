"""The releases that a hospital holds, and the models that it derives from them, from their download to their end."""

"""The hospital's images: their parts, what is amiss with them, and what models say of them. Nothing here leaves."""

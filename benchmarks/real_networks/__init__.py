"""How real processes fare over links with limited bandwidth."""

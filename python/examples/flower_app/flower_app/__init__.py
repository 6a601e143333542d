"""A small network trained on synthetic images."""

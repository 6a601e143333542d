"""The apps of the Flower tests."""

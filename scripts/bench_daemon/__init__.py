"""The parts of scripts/bench-daemon."""

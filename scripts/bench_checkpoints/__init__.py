"""The parts of scripts/bench-checkpoints."""

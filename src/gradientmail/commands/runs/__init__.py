"""What the records of a run say: its state, its problems, its history and its cost."""

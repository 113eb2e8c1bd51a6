"""What a fleet will gain, with its model, its steps and its links."""

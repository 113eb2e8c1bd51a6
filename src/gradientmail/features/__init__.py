"""What this library adds to the published design."""

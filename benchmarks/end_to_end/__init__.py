"""Real processes beside the plain script, through each interface."""

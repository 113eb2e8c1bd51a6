"""What a session costs a loop on a GPU, and how good the nodes' model is."""

"""What a node and the shared queues and barriers of ``gradientmail.patterns`` have in common."""

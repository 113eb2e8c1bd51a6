"""What fine-tuning a real model on several nodes gains."""

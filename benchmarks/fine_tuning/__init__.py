"""What does fine-tuning a real model on several nodes gain?"""

"""What the callbacks of all trainers share. No module here imports a trainer."""

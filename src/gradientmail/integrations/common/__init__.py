"""Code shared by the callbacks of all trainers. No module here imports a trainer."""

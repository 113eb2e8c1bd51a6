"""Stores a run in Google Cloud Storage, Azure Blob Storage, or any other store of obstore."""

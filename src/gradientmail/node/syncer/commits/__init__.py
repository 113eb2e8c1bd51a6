"""The kinds of commit: what a round uploads, and what it leaves out."""

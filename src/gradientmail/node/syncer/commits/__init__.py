"""Full and incremental commits: what a round uploads to the mailbox, and what it leaves out."""

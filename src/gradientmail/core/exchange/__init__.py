"""The wire format: how a run's keys, records, payloads and leases are stored in a mailbox."""

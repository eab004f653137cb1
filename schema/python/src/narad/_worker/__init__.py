"""The worker of both clients: it leases records, runs handlers, and settles their jobs."""

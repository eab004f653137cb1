"""The worker of both clients: it leases records, runs handlers, and settles their jobs.

A worker has `concurrency` *slots*, each for one running handler. The `Poller` leases records for
the free slots, and the `JobTable` holds them until a `Runner` has called the handler. The
`AckSender` acks the jobs that succeed, and the `OutcomeSettler` settles all others. Meanwhile a
`LeaseKeeper` extends the leases.
"""

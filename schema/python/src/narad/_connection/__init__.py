"""Makes single attempts of calls, at whichever node answers.

From the bottom up: a `Transport` moves the bytes of one socket. A `Connection` makes calls over it,
with deadlines. A `Connector` opens connections and logs in. A `Channel` holds one connection at a
time, and replaces it when it ends or its node becomes a suspect.
"""

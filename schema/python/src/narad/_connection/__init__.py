"""Sockets, TLS and logins: single attempts of calls, at whichever node answers."""

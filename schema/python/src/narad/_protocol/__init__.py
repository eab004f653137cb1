"""The client's half of Cap'n Proto's RPC, without I/O: bytes in, bytes out."""

"""The client for plain code and threads."""

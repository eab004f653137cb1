"""The calls that both clients offer, and how they are batched, ordered, routed and retried."""

"""The calls that both clients offer, and how they are joined, ordered, spread and sent again."""

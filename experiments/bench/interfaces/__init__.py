"""Each interface that users call, beside the plainest code that does the same work."""

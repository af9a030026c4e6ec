"""Traces a user's functions, and analyses their jaxprs."""

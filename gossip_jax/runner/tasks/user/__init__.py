"""Imports a user's code and data, checks them, and adapts them to the trainer."""

"""Turns records of text and chats into packed sequences of tokens."""

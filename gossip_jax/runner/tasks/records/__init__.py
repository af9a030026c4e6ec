"""Reads the records of a user's files: documents, chats, and prompts with completions."""

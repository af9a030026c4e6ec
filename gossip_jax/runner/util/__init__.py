"""Utilities that every part of the runner uses: files, JSON, the terminal, signals, caches."""

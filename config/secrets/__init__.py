"""Keeps the secrets in settings private: recognises them, removes them from text, and checks their files."""

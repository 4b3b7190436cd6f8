"""A node's part of `covey support-bundle`, and the rules that keep secrets out of it."""

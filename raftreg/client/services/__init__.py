"""Finding and calling other services."""

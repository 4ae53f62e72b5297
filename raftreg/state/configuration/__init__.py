"""Keys as configuration: rules for their values, their histories, and rollouts of new values.

`rules`, `history` and `rollouts` are features with a table each. `ruled_writes` has the commands that change several.
"""

"""xDS: tells Envoy where the instances of services are, and how to reach them.

    state -> resources.make -> Resources -> following.Discovery -> clients that wait

`resources` is a pure function of the state. `rules` compiles config entries to routes, and `pieces` has the resources
in the JSON form of Envoy's API. `subscriptions` and `warming` decide what a stream gets, and in which order.
"""

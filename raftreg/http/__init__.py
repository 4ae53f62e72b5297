"""The HTTP server: turns bytes into a `Request`, and a `Response` into bytes.

It knows no routes; `Listener` takes the handler as an argument. A simple request for an eager route runs through these
steps, in `connection`:

    step    what it does                                                                module
    parse   validates the head, and builds a key from the target and relevant headers   head_cache
    reuse   sends the cached response for that key, or joins a blocking query with it   response_cache, shared_waits
    run     otherwise serves a hot route, or starts the handler without a task          listener, eager_tasks
    send    adds X-Request-Id and `Connection: close`                                   connection

aiohttp (`aiohttp_protocol`) passes all other requests to the same handler: large or split bodies, streams, pipelining
and HTTP/1.0. It also rejects malformed ones. Both paths send the same response, which a property test checks.
"""

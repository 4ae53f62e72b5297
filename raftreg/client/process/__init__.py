"""Threads, forks, signals and application servers. Nothing here sends a request to a node.

docs/python-environments.md says which setups are supported. Do not extend the following lists, which cover the whole
client. Check them when Python or one of these libraries has a new release.

Process-wide hooks:

- Fork hooks: `shutdown`, which must come before `loop_thread`; `sync_handle`, `plugins.workers` and `plugins.wsgi`.
- Exit hooks: `loop_thread`, `log_delivery` and `plugins.wsgi`.
- Handlers for SIGTERM and SIGINT: `shutdown`.
- The methods `handle` and `makeRecord` of the client's logger: `log_delivery`.
- greenlet's tracer: `greenlets`. A subscriber to gevent's patch events: `loop_thread`.
- `pthread_atfork`, and uWSGI's `post_fork_hook` and `atexit`: `uwsgi_hooks`.
- The `wsgi` method of gunicorn's application, and its master's `SIG_QUEUE`: `gunicorn_hooks`.
- A child process: `plugins.watchdog`.

Private names and undocumented behavior, with the tested versions:

- Python, by the tests that are marked `newest`: asyncio's `_get_running_loop` and `_set_running_loop`; a loop's
  `_ready`, `_csock`, `_selector` and `_signal_handlers`; a handle's `_callback` and `_args`; a task's
  `_log_destroy_pending`; `sys._getframe` in `locking.sync_lock`.
- aiohttp 3.14: a connector's `_conns`; a session's `_request`, `_middlewares`, `_retry_connection` and mutable
  `trace_configs`; a response's `_headers` and `_cache`.
- gunicorn 27.0: its frames on the call stack, the owners of its signal handlers, and a worker's `ppid`, `sockets`,
  `booted`, `nr`, `max_requests` and `cfg`.
- uvicorn 0.58: `should_exit` of the owner of its signal handler.
- httpx 0.29 and httpx2 2.18: copying requests and responses by their attributes, a response's `_content`, and that
  pools connect to a URL's `raw_host` and `port`.
- requests 2.34 and urllib3 2.8: copying a request by its attributes, `pool_classes_by_scheme` and `ConnectionCls`.
- grpcio 1.86: `plugins.grpc` implements the interfaces of `grpc.aio` for channels and calls.
"""

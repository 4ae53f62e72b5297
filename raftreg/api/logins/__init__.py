"""Logins: a client proves what it is by a signed token (JWT, RFC 7519), and gets a token of the registry for that.

One data flow: the configuration of an auth method (`config`) -> verified claims (`proof`) -> named values
(`identity`) -> rights by the binding rules (`binding`). No error text has the JWT. Keys at a URL come from
`key_cache`, and only `download` opens connections.
"""

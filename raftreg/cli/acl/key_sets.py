"""Turns the key set of an issuer (JWKS, RFC 7517) into the PEM texts that auth methods have."""

import click

from raftreg.cli.acl.options import read_text


def read_key_set(context: click.Context, parameter: click.Parameter, text: str | None) -> list[str] | None:
    """Return the public keys of an option like `read_text`. Raises BadParameter for anything but a key set."""
    text = read_text(context, parameter, text)
    if text is None:
        return None
    # Imported here, because few commands need it and it takes long.
    from raftreg.tls.jwks import parse_key_set

    try:
        return [key.pem for key in parse_key_set(text)]
    except ValueError as error:
        raise click.BadParameter(str(error), context, parameter) from None

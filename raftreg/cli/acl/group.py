"""The `raftreg acl` command group."""

import click

from raftreg.cli.acl.bootstrap import bootstrap, missing, mode
from raftreg.cli.acl.logins import auth_method, binding_rule
from raftreg.cli.acl.options import read_secret, with_client
from raftreg.cli.acl.policies import policy, templated_policy
from raftreg.cli.acl.roles import role
from raftreg.cli.acl.tokens import token
from raftreg.cli.common.options import CommandGroup
from raftreg.cli.common.transport import Client

# Agent token names: in the `consul` command line -> in the API.
_KINDS = {
    "default": "default",
    "dns": "dns",
    "agent": "agent",
    "recovery": "agent_recovery",
    "master": "agent_master",
    "replication": "replication",
}


@click.group(cls=CommandGroup)
def acl() -> None:
    """Manage ACL tokens, policies and roles.

    \b
    To enable ACLs on a running cluster:
      raftreg acl bootstrap --token-file FILE   create the management token
      raftreg acl missing                       list clients that still need a token
      raftreg acl mode deny                     deny by default
    """


for _command in (auth_method, binding_rule, bootstrap, missing, mode, policy, role, templated_policy, token):
    acl.add_command(_command)


@acl.command()
@click.argument("kind", metavar="|".join(_KINDS), type=click.Choice(list(_KINDS)))
@click.argument("secret", metavar="@FILE|-", callback=read_secret)
@with_client
def set_agent_token(client: Client, kind: str, secret: str) -> None:
    """Set a token that the node itself uses. An empty secret removes it.

    The default token applies to requests without a token, and to DNS unless a dns token is set.
    """
    client.put(f"/v1/agent/token/{_KINDS[kind]}", {"Token": secret})
    click.echo(f'ACL token "{kind}" {"set" if secret else "removed"} successfully')

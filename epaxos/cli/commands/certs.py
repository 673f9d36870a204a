"""`epaxos certs`: a CA and certificates for a cluster."""

import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from epaxos.cli.options import config_option, json_option, set_option
from epaxos.node.config import Address, Config
from epaxos.node.config.security import TlsConfig
from epaxos.runtime.terminal.columns import Column, render
from epaxos.runtime.terminal.console import Commands, Console

if TYPE_CHECKING:
    from epaxos.node.security.authority import Authority


def _hosts(context: click.Context, option: click.Parameter, hosts: Sequence[str]) -> list[str]:
    try:
        return [Address.parse(f"[{host}]:0").host for host in hosts]
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


_days_option = click.option(
    "--days", type=click.IntRange(1, 3650), default=365, show_default=True, help="The lifetime of a certificate."
)
_host_option = click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    callback=_hosts,
    help="A further name or address by which Redis clients connect, such as a load balancer's.",
)


def _on_files(work: Callable[..., str]) -> Callable[..., None]:
    """Give a command the authority of the configuration. Print the certificates, and the advice that it returns."""

    @config_option
    @set_option
    @json_option
    @wraps(work)
    def command(config_path: str, overrides: Sequence[str], as_json: bool, **options: Any) -> None:
        from epaxos.node.security.authority import Authority, Summary

        config = Config.load(config_path, overrides)
        authority = Authority(replace(config, tls=config.tls or TlsConfig(dir=Path(config_path).parent / "certs")))
        advice, found = work(authority, **options), authority.summaries()
        if config.tls is None:
            advice += f"\nThey are unused until {config_path} has a table [tls]: see `epaxos config explain`."
        columns = [Column(title, right=False) for title in Summary._fields]
        table = render(columns, [[*each[:4], " ".join(each.hosts)] for each in found])
        console = Console(as_json)
        console.result(
            [each._asdict() for each in found], f"In {authority.tls.dir}:\n{table}\n\n{advice.strip()}".strip()
        )
        for fault in authority.faults():
            console.warn(fault)

    return command


@click.group(cls=Commands)
def certs() -> None:
    """Make and renew the CA and the certificates for TLS.

    The files are in the folder `tls.dir`, by default `certs` beside the configuration. A table [tls] in that file
    switches TLS on. Replicas load changed certificates within three seconds, without a restart.

    Example: epaxos certs new
    """


@certs.command()
@_days_option
@_host_option
@_on_files
def new(authority: Authority, days: int, hosts: Sequence[str]) -> str:
    """Make a CA, a certificate for each replica, and one for clients. Nothing is overwritten.

    If the folder has your own CA as ca.crt and ca.key, that CA signs them.

    Example: epaxos certs new --host store.example.org
    """
    authority.create(days, hosts)
    return (
        f"Each machine needs {authority.tls.ca}, and its own certificate and key.\n"
        f"Copy {authority.key_path.name} to none of them: it can make new members."
    )


@certs.command()
@click.argument("name")
@click.option("--client", is_flag=True, help="Make it for a client. The peer port refuses it.")
@_days_option
@_host_option
@_on_files
def add(authority: Authority, name: str, client: bool, days: int, hosts: Sequence[str]) -> str:
    """Make a certificate for a new member or a read replica. It need not be in the configuration.

    Example: epaxos certs add JP --host jp.example.org
    """
    if not re.fullmatch(r"[\w-]{1,64}", name, re.ASCII):
        raise click.UsageError(f"{name!r} is not a name: use 1 to 64 letters, digits, '-' or '_'")
    if not client:
        authority.add_replica(name, days, hosts)
    elif hosts:
        raise click.UsageError("a client's certificate names no --host")
    else:
        authority.add_client(name, days)
    return f"Copy {authority.tls.ca}, and the certificate and key of {name}, to its machine."


@certs.command()
@_days_option
@_host_option
@_on_files
def renew(authority: Authority, days: int, hosts: Sequence[str]) -> str:
    """Replace all certificates and their keys, signed by the CA of ca.key.

    Nothing is replaced unless every new certificate passes a handshake.

    Example: epaxos certs renew --days 90
    """
    authority.renew(days, hosts)
    return "Copy each certificate and key to its machine. A replica then logs tls_reloaded."


@certs.command("new-ca")
@_on_files
def new_ca(authority: Authority) -> str:
    """Begin to replace the CA: trust a new one alongside the old one. `renew` and `drop-old-ca` follow.

    Example: epaxos certs new-ca
    """
    authority.add_ca()
    return f"Copy {authority.tls.ca} to every replica and client. Only then run `epaxos certs renew`."


@certs.command("drop-old-ca")
@_on_files
def drop_old_ca(authority: Authority) -> str:
    """Trust only the newest CA. Run it when every machine has its renewed certificate.

    Example: epaxos certs drop-old-ca
    """
    authority.drop_old_cas()
    return f"Copy {authority.tls.ca} to every replica and client."


@certs.command()
@_on_files
def show(authority: Authority) -> str:
    """List the certificates with their expiry dates.

    Example: epaxos certs show
    """
    return ""


COMMANDS = (certs,)

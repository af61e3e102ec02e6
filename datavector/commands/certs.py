"""Commands for certificates."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import Output, certs_app
from datavector.errors import UsageError

ServerNames = Annotated[
    list[str] | None, typer.Option("--server-name", help="DNS name or IP address of the aggregator; may be repeated.")
]
HospitalOption = Annotated[str | None, typer.Option(help="Name of the hospital.")]
Reader = Annotated[str | None, typer.Option(help="Name of a program or team that may only fetch releases.")]
Aggregator = Annotated[bool, typer.Option("--aggregator", help="The aggregator's certificate.")]
Releases = Annotated[bool, typer.Option("--releases", help="The certificate that signs releases.")]
AuthorityFolder = Annotated[Path, typer.Option("--authority", help="Folder that `certs init` wrote.")]
Days = Annotated[int, typer.Option(min=1, help="Days that the certificate is valid.")]


@certs_app.command("init")
def certs_init(
    output: Output = Path("certs"),
    trust_domain: Annotated[str, typer.Option(help="First part of every identity.")] = "datavector.local",
    server_name: ServerNames = None,
) -> None:
    """Make an authority, the aggregator's certificate, and the one that signs releases.

    The aggregator's certificate is also valid for localhost, and with --server-name for site-receiver.datavector.svc.
    """
    from datavector.pki.authority import init_authority, issue_aggregator, issue_releases, require_server_names
    from datavector.pki.helm_values import LOOPBACK_NAMES, SERVICE_NAME

    names = _joined([*LOOPBACK_NAMES, SERVICE_NAME] if server_name else [*LOOPBACK_NAMES], server_name)
    require_server_names(names)  # before anything is written: an authority is made only once
    init_authority(output, trust_domain=trust_domain)
    typer.echo(f"{output / 'ca.crt'}: authority of {trust_domain}")
    typer.echo(f"{issue_aggregator(output, server_names=names)}: the aggregator's certificate")
    typer.echo(f"{issue_releases(output)}: signs releases")


@certs_app.command("request")
def certs_request(
    hospital: Annotated[str, typer.Option(help="Name of the hospital.")],
    output: Output = Path("certs"),
) -> None:
    """At a hospital: make its private key, which stays there, and a request for the aggregation site."""
    from datavector.pki.signing_request import make_request
    from datavector.utils.fs import sha256_file

    request = make_request(output, hospital)
    typer.echo(
        f"{request.with_suffix('.key')}: the private key; it stays here\n"
        f"{request}: send it to the aggregation site, which answers with {hospital}.crt, {hospital}.yaml and ca.crt\n"
        f"its fingerprint, to read out by telephone: {sha256_file(request)}"
    )


@certs_app.command("sign")
def certs_sign(
    request: Annotated[Path, typer.Argument(help="The hospital's request, such as north.csr.")],
    hospital: Annotated[str, typer.Option(help="For whom the certificate speaks, whatever the request says.")],
    authority: AuthorityFolder = Path("certs"),
    days: Days = 365,
    fingerprint: Annotated[
        str | None,
        typer.Option(help="The request's SHA-256 as the hospital read it out; any other request is refused."),
    ] = None,
    address: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="What the hospital dials; by default the server name, port 8443.")
    ] = "",
    image: Annotated[str, typer.Option(help="The agent's image; by default the chart's.")] = "",
    policy: Annotated[str, typer.Option(help="The policy to take part in, where there are several.")] = "",
) -> None:
    """At the aggregation site: make a hospital's certificate for the key of its request, and its Helm values.

    A renewal keeps the values file, unless --address, --image or --policy is given.
    """
    from datavector.pki.authority import server_names, sign_request
    from datavector.pki.helm_values import AgentValues, default_address
    from datavector.pki.signing_request import require_fingerprint
    from datavector.utils.fs import atomic_write, sha256_file

    aggregator = authority / "aggregator.crt"
    names = server_names(aggregator) if aggregator.is_file() else []
    values = AgentValues(hospital, address or default_address(names), image, policy)
    if fingerprint is not None:
        require_fingerprint(request, fingerprint)
    certificate = sign_request(authority, request, hospital, days=days)
    typer.echo(f"{certificate}: speaks for {hospital}, valid for {days} days")
    typer.echo(f"the request's fingerprint: {sha256_file(request)}")

    values_file = certificate.with_suffix(".yaml")
    if address or image or policy or not values_file.exists():
        with atomic_write(values_file) as file:
            file.write(values.as_yaml().encode())
        typer.echo(f"{values_file}: Helm values; the agent dials {values.address or 'the address that you add there'}")
    else:
        typer.echo(f"{values_file}: Helm values, unchanged")

    typer.echo(f"send both to the hospital, with {authority / 'ca.crt'}; to read out by telephone:")
    for path in (authority / "ca.crt", values_file):
        typer.echo(f"{sha256_file(path)}  {path}")


@certs_app.command("issue")
def certs_issue(
    reader: Reader = None,
    aggregator: Aggregator = False,
    releases: Releases = False,
    hospital: HospitalOption = None,
    server_name: ServerNames = None,
    authority: AuthorityFolder = Path("certs"),
    days: Annotated[
        int | None, typer.Option(min=1, help="Days that it is valid; by default 365, and 3650 for --releases.")
    ] = None,
) -> None:
    """Make a reader's certificate, or renew the site's own; for tests, make a hospital's with its key."""
    from datavector.pki import authority as issuing

    role, name = _bearer(hospital, reader, aggregator, releases)
    if server_name and not aggregator:
        raise UsageError("only the aggregator's certificate has server names", remedy="leave --server-name out")
    span = days or (issuing.AUTHORITY_DAYS if releases else issuing.CERTIFICATE_DAYS)
    names, before = list[str](), authority / "aggregator.crt"
    if aggregator:
        names = _joined(issuing.server_names(before) if before.is_file() or not server_name else [], server_name)
    certificate = issuing.issue(authority, role, name, server_names=names, days=span)
    others = {"reader": f"{name}, who may fetch releases", "releases": "the signer of releases"}
    bearer = others.get(role, name or f"the aggregator ({', '.join(names)})")
    typer.echo(f"{certificate}: speaks for {bearer}, valid for {span} days")


@certs_app.command("secret")
def certs_secret(
    hospital: HospitalOption = None,
    reader: Reader = None,
    aggregator: Aggregator = False,
    releases: Releases = False,
    site: Annotated[bool, typer.Option("--site", help="Both --aggregator and --releases.")] = False,
    authority: Annotated[Path, typer.Option(help="Folder with the certificate, its key and ca.crt.")] = Path("certs"),
    name: Annotated[
        str | None, typer.Option(help="Name of the Secret; by default NAME-tls, aggregator-tls or releases-tls.")
    ] = None,
    namespace: Annotated[str | None, typer.Option(help="Namespace of the Secret; by default kubectl's.")] = None,
    create_namespace: Annotated[
        bool | None,
        typer.Option(
            help="Also print the Namespace, labelled for restricted Pod Security; by default only with --site.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Print a certificate with its private key as a Kubernetes Secret, for `kubectl apply -f -`."""
    from datavector.pki.kubernetes_secret import as_json, restricted_namespace, tls_secret

    if site and (hospital or reader or aggregator or releases or name):
        raise UsageError("--site prints aggregator-tls and releases-tls", remedy="leave out --name and other bearers")
    if create_namespace and not namespace:
        raise UsageError("--create-namespace needs a namespace", remedy="add --namespace NAME")
    if create_namespace is None:
        create_namespace = site

    bearers = [("aggregator", ""), ("releases", "")] if site else [_bearer(hospital, reader, aggregator, releases)]
    namespaces = [restricted_namespace(namespace)] if namespace and create_namespace else []
    secrets = [tls_secret(authority, role, bearer, name=name, namespace=namespace) for role, bearer in bearers]
    typer.echo(as_json([*namespaces, *secrets]))


def _bearer(hospital: str | None, reader: str | None, aggregator: bool, releases: bool) -> tuple[str, str]:
    """Role and name of a certificate's bearer. Exactly one flag must name the bearer."""
    flags = {"hospital": hospital, "reader": reader, "aggregator": aggregator or None, "releases": releases or None}
    given = [(role, value if isinstance(value, str) else "") for role, value in flags.items() if value is not None]
    if len(given) != 1:
        raise UsageError(
            "a certificate is for one bearer",
            remedy="give one of --hospital NAME, --reader NAME, --aggregator, --releases",
        )
    return given[0]


def _joined(known: list[str], more: list[str] | None) -> list[str]:
    """All names, each once; those of `more` come last."""
    added = more or []
    kept = [name for name in known if name not in added]
    return list(dict.fromkeys([*kept, *added]))

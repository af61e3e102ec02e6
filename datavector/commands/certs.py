"""The `datavector certs` commands.

Tests: tests/integration/test_commands.py, tests/datavector/pki/test_signing_request.py.
"""

from pathlib import Path
from typing import Annotated

import typer

from datavector.commands.groups import OutputOption, certs_app
from datavector.errors import UsageError
from datavector.utils.paths import exists, is_file

ServerNamesOption = Annotated[
    list[str] | None, typer.Option("--server-name", help="DNS name or IP address of the aggregator; may be repeated.")
]
HospitalOption = Annotated[str | None, typer.Option(help="Name of the hospital.")]
ReaderOption = Annotated[
    str | None, typer.Option("--read-only", help="Name of a read-only client, which may only fetch releases.")
]
AggregatorOption = Annotated[bool, typer.Option("--aggregator", help="The aggregator's certificate.")]
ReleasesOption = Annotated[bool, typer.Option("--releases", help="The release-signing certificate.")]
CaFolderOption = Annotated[Path, typer.Option("--ca-dir", help="Folder of the CA, as `certs init` wrote it.")]
DaysOption = Annotated[int, typer.Option(min=1, help="Validity period in days.")]


@certs_app.command("init")
def certs_init(
    output: OutputOption = Path("certs"),
    trust_domain: Annotated[str, typer.Option(help="SPIFFE trust domain of all identities.")] = "datavector.local",
    server_name: ServerNamesOption = None,
) -> None:
    """Create a CA, the aggregator's certificate and the release-signing certificate.

    The aggregator's certificate is also valid for localhost.
    """
    from datavector.pki.authority import init_authority, issue_aggregator, issue_releases, validate_server_names
    from datavector.pki.helm_values import LOOPBACK_NAMES

    names = _combine_names([*LOOPBACK_NAMES], server_name)
    validate_server_names(names)  # before anything is written: the CA cannot be created twice
    init_authority(output, trust_domain=trust_domain)
    typer.echo(f"{output / 'ca.crt'}: CA of {trust_domain}")
    typer.echo(f"{issue_aggregator(output, server_names=names)}: the aggregator's certificate")
    typer.echo(f"{issue_releases(output)}: signs releases")


@certs_app.command("request")
def certs_request(
    hospital: Annotated[str, typer.Option(help="Name of the hospital.")],
    output: OutputOption = Path("certs"),
) -> None:
    """At a hospital: create its private key, which stays there, and a certificate signing request (CSR)."""
    from datavector.pki.signing_request import create_request
    from datavector.utils.fs import sha256_file

    request = create_request(output, hospital)
    typer.echo(
        f"{request.with_suffix('.key')}: the private key; it stays here\n"
        f"{request}: send it to the aggregator's team, who reply with {hospital}.crt, {hospital}.yaml and ca.crt\n"
        f"its fingerprint, to verify by telephone: {sha256_file(request)}"
    )


@certs_app.command("sign")
def certs_sign(
    request: Annotated[Path, typer.Argument(help="The hospital's request, such as north.csr.")],
    hospital: Annotated[str, typer.Option(help="Hospital to certify; the name in the request is ignored.")],
    authority: CaFolderOption = Path("certs"),
    days: DaysOption = 365,
    fingerprint: Annotated[
        str | None,
        typer.Option(help="Expected SHA-256 of the request, as confirmed by the hospital; a mismatch is an error."),
    ] = None,
    address: Annotated[
        str,
        typer.Option(metavar="HOST:PORT", help="Address the agent connects to; by default the kit's, or a guess."),
    ] = "",
    image: Annotated[str, typer.Option(help="The agent's image; by default the chart's.")] = "",
    policy: Annotated[str, typer.Option(help="The policy to join, if the aggregator has several.")] = "",
) -> None:
    """At the aggregator: sign a hospital's certificate request, and write the Helm values for its agent.

    A renewal keeps the values file, unless --address, --image or --policy is given.
    """
    from datavector.pki.authority import server_names, sign_request
    from datavector.pki.helm_values import AgentValues, default_address
    from datavector.pki.kit_record import KitRecord
    from datavector.pki.signing_request import require_fingerprint
    from datavector.utils.fs import atomic_write, sha256_file

    aggregator = authority / "aggregator.crt"
    names = server_names(aggregator) if is_file(aggregator) else []
    kit = None if address else KitRecord.read(authority)
    known_address = kit.address if kit else address
    values = AgentValues(hospital, known_address or default_address(names), image, policy)
    if fingerprint is not None:
        require_fingerprint(request, fingerprint)
    certificate = sign_request(authority, request, hospital, days=days)
    typer.echo(f"{certificate}: speaks for {hospital}, valid for {days} days")
    typer.echo(f"the request's fingerprint: {sha256_file(request)}")

    values_file = certificate.with_suffix(".yaml")
    if address or image or policy or not exists(values_file):
        with atomic_write(values_file) as file:
            file.write(values.as_yaml().encode())
        shown_address = values.address or "the address that you add there"
        typer.echo(f"{values_file}: Helm values; the agent connects to {shown_address}")
        if values.address and not known_address:
            typer.echo("that address is guessed from aggregator.crt; if it is wrong, repeat this with --address")
    else:
        typer.echo(f"{values_file}: Helm values, unchanged")

    typer.echo(f"send both to the hospital, with {authority / 'ca.crt'}; to verify by telephone:")
    for path in (authority / "ca.crt", values_file):
        typer.echo(f"{sha256_file(path)}  {path}")


@certs_app.command("issue")
def certs_issue(
    reader: ReaderOption = None,
    aggregator: AggregatorOption = False,
    releases: ReleasesOption = False,
    hospital: HospitalOption = None,
    server_name: ServerNamesOption = None,
    authority: CaFolderOption = Path("certs"),
    days: Annotated[
        int | None, typer.Option(min=1, help="Validity period in days; by default 365, and 3650 for --releases.")
    ] = None,
) -> None:
    """Issue a certificate and key: for a read-only client, to renew the aggregator's, or for a test hospital."""
    from datavector.pki import authority as ca

    role, name = _selected_identity(hospital, reader, aggregator, releases)
    if server_name and not aggregator:
        raise UsageError("only the aggregator's certificate has server names", remedy="leave --server-name out")
    if days is None:
        days = ca.CA_VALIDITY_DAYS if releases else ca.CERTIFICATE_VALIDITY_DAYS

    names: list[str] = []
    if aggregator:
        previous = authority / "aggregator.crt"
        previous_names = ca.server_names(previous) if is_file(previous) or not server_name else []
        names = _combine_names(previous_names, server_name)
    certificate = ca.issue(authority, role, name, server_names=names, days=days)

    subjects = {
        "hospital": name,
        "reader": f"{name}, who may fetch releases",
        "aggregator": f"the aggregator ({', '.join(names)})",
        "releases": "the signer of releases",
    }
    typer.echo(f"{certificate}: speaks for {subjects[role]}, valid for {days} days")


@certs_app.command("secret")
def certs_secret(
    hospital: HospitalOption = None,
    reader: ReaderOption = None,
    aggregator: AggregatorOption = False,
    releases: ReleasesOption = False,
    server: Annotated[bool, typer.Option("--server", help="Both --aggregator and --releases.")] = False,
    authority: Annotated[
        Path, typer.Option("--ca-dir", help="Folder with the certificate, its key and ca.crt.")
    ] = Path("certs"),
    name: Annotated[
        str | None, typer.Option(help="Name of the Secret; by default NAME-tls, aggregator-tls or releases-tls.")
    ] = None,
    namespace: Annotated[str | None, typer.Option(help="Namespace of the Secret; by default kubectl's.")] = None,
    create_namespace: Annotated[
        bool | None,
        typer.Option(
            help="Also print the Namespace, labelled for restricted Pod Security; by default only with --server.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Print a certificate with its private key as a Kubernetes Secret, for `kubectl apply -f -`."""
    from datavector.pki.kubernetes_secret import as_json, restricted_namespace, tls_secret

    if server and (hospital or reader or aggregator or releases or name):
        raise UsageError(
            "--server prints aggregator-tls and releases-tls", remedy="leave out --name and the other identity options"
        )
    if create_namespace and not namespace:
        raise UsageError("--create-namespace needs a namespace", remedy="add --namespace NAME")
    if create_namespace is None:
        create_namespace = server

    identities = (
        [("aggregator", ""), ("releases", "")]
        if server
        else [_selected_identity(hospital, reader, aggregator, releases)]
    )
    namespaces = [restricted_namespace(namespace)] if namespace and create_namespace else []
    secrets = [tls_secret(authority, role, subject, name=name, namespace=namespace) for role, subject in identities]
    typer.echo(as_json([*namespaces, *secrets]))


def _selected_identity(hospital: str | None, reader: str | None, aggregator: bool, releases: bool) -> tuple[str, str]:
    """Return the role and name that the identity options select. Exactly one of them must be set."""
    selected = []
    if hospital is not None:
        selected.append(("hospital", hospital))
    if reader is not None:
        selected.append(("reader", reader))
    if aggregator:
        selected.append(("aggregator", ""))
    if releases:
        selected.append(("releases", ""))
    if len(selected) != 1:
        raise UsageError(
            "a certificate has exactly one identity",
            remedy="give one of --hospital NAME, --read-only NAME, --aggregator, --releases",
        )
    return selected[0]


def _combine_names(existing: list[str], added: list[str] | None) -> list[str]:
    """Combine server names without duplicates, with the added ones last."""
    added = added or []
    retained = [name for name in existing if name not in added]
    return list(dict.fromkeys([*retained, *added]))

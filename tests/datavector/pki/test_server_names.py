"""The names in the aggregator's certificate."""

import pytest
from cryptography import x509

from datavector.errors import UsageError
from datavector.pki.authority import init_authority, issue_aggregator, server_names, validate_server_names


@pytest.mark.parametrize(
    "name", ["a.org:8443", "https://a.org", "a.org,b.org", "a.org ", "", "a..org", "[::1]", "10.0.0.256"]
)
def test_address_is_no_server_name(name):
    with pytest.raises(UsageError):
        validate_server_names([name])


def test_renewal_keeps_only_the_valid_names_of_an_older_certificate(tmp_path, monkeypatch):
    valid = ["localhost", "*.a.org", "my_host", "1.xn--kln-sna.de."]
    init_authority(tmp_path)
    monkeypatch.setattr("datavector.pki.authority._parse_server_name", x509.DNSName)  # as in 0.17.0
    assert server_names(issue_aggregator(tmp_path, server_names=["a.org:8443", *valid])) == valid

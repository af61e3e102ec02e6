"""A process that publishes releases signs them, or is told not to."""

import pytest

from aggregator.settings import AggregatorSettings, OperatorSettings
from datavector.config import load_settings
from datavector.errors import ConfigError

REQUIRED = {
    AggregatorSettings: ("store", "policy", "tls.certificate", "tls.key", "tls.ca"),
    OperatorSettings: ("store", "store_claim", "job_image"),
}
KEY = {"signing.certificate": "releases.crt", "signing.key": "releases.key"}


@pytest.mark.parametrize("kind", REQUIRED)
def test_releases_need_either_a_signing_key_or_unsigned(kind):
    def load(flags):
        return load_settings(kind, None, dict.fromkeys(REQUIRED[kind], "any") | flags, prefix="X_", environment={})

    assert load(KEY).signing.key.name == "releases.key"
    assert load({"unsigned": "true"}).signing is None
    with pytest.raises(ConfigError, match="no key is set"):
        load({})
    with pytest.raises(ConfigError, match="both"):
        load(KEY | {"unsigned": "true"})

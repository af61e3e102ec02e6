"""Whether an authority has issued a certificate, itself or through others between them."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from cryptography import x509
from cryptography.x509.verification import Criticality, ExtensionPolicy, Policy, PolicyBuilder, Store, VerificationError


def is_issued(chain: Sequence[x509.Certificate], authority: x509.Certificate, time: datetime) -> bool:
    """True if the authority vouches for the first certificate of a chain, as of a time.

    Args:
        chain: the certificate, and any others that may lie between it and the authority. Whose they are proves nothing.
    """
    anything = ExtensionPolicy.permit_all()
    issuers = anything.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, _require_authority)
    policy = PolicyBuilder().store(Store([authority])).time(time)
    verifier = policy.extension_policies(ca_policy=issuers, ee_policy=anything).build_client_verifier()
    try:
        verifier.verify(chain[0], list(chain[1:]))
    except VerificationError:
        return False
    return True


def _require_authority(_policy: Policy, _certificate: x509.Certificate, constraints: x509.BasicConstraints) -> None:
    if not constraints.ca:
        raise ValueError("it may not issue certificates")

"""Certificate path validation: whether a certificate chains up to a CA."""

from collections.abc import Sequence
from datetime import datetime

from cryptography import x509
from cryptography.x509.verification import Criticality, ExtensionPolicy, Policy, PolicyBuilder, Store, VerificationError


def is_issued_by(chain: Sequence[x509.Certificate], authority: x509.Certificate, time: datetime) -> bool:
    """Return whether `chain[0]` was issued by `authority`, directly or through intermediate CAs, and valid at `time`.

    Args:
        chain: the leaf certificate, followed by untrusted candidates for intermediates.
    """
    # The default policy demands the extensions of the Web PKI, which private CAs often omit. Only require that issuers
    # are CAs.
    any_extensions = ExtensionPolicy.permit_all()
    ca_policy = any_extensions.require_present(x509.BasicConstraints, Criticality.AGNOSTIC, _require_ca)
    policy = PolicyBuilder().store(Store([authority])).time(time)
    verifier = policy.extension_policies(ca_policy=ca_policy, ee_policy=any_extensions).build_client_verifier()
    try:
        verifier.verify(chain[0], list(chain[1:]))
    except VerificationError:
        return False
    return True


def _require_ca(_policy: Policy, _certificate: x509.Certificate, constraints: x509.BasicConstraints) -> None:
    if not constraints.ca:
        raise ValueError("the issuer is not a CA")

"""Chooses the transfer syntax of each presentation context that a sender proposes (PS3.8, 9.3.3.2)."""

from __future__ import annotations

from collections.abc import Sequence

from pydicom import uid
from pydicom.pixels.decoders.base import get_decoder
from pynetdicom.presentation import PresentationContext
from pynetdicom.service_class import ServiceClass, StorageServiceClass
from pynetdicom.sop_class import uid_to_service_class

LOSSY = (uid.JPEGBaseline8Bit, uid.JPEGExtended12Bit, uid.JPEGLSNearLossless, uid.JPEG2000, uid.HTJ2K)


def is_storage(sop_class: str) -> bool:
    """True for storage SOP classes, and for private, retired and unknown ones: a sender may stop at a rejected one."""
    return uid_to_service_class(sop_class) in (StorageServiceClass, ServiceClass)


def choose_syntax(context: PresentationContext, proposed: Sequence[PresentationContext]) -> uid.UID | None:
    """The first lossless syntax of a context that can be decoded here, else the first lossy one; None to reject it.

    A context with only lossy syntaxes is accepted: a sender need not decompress what it holds lossy (PS3.5, 10.1).
    So are videos and objects that are no images, if the sender offers no other way to send them.

    Args:
        proposed: all contexts of the association.
    """
    decodable = [syntax for syntax in context.transfer_syntax if _can_decode(syntax)]
    if decodable:
        return min(decodable, key=LOSSY.__contains__)
    siblings = [other for other in proposed if other.abstract_syntax == context.abstract_syntax]
    if any(_can_decode(syntax) for other in siblings for syntax in other.transfer_syntax):
        return None
    first = context.transfer_syntax[0]
    is_image = "Image" in uid.UID(str(context.abstract_syntax)).name.split()
    return first if first in uid.MPEGTransferSyntaxes or not is_image else None


def _can_decode(syntax: uid.UID) -> bool:
    try:
        return get_decoder(syntax).is_available
    except NotImplementedError:
        return False

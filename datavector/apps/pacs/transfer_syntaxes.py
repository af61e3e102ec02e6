"""Chooses the transfer syntax of each presentation context that a sender proposes (PS3.8, 9.3.3.2).

A presentation context offers one SOP class (its abstract syntax) in several transfer syntaxes.
"""

from collections.abc import Sequence

from pydicom import uid
from pydicom.pixels.decoders.base import get_decoder
from pynetdicom.presentation import PresentationContext
from pynetdicom.service_class import ServiceClass, StorageServiceClass
from pynetdicom.sop_class import uid_to_service_class

LOSSY = (uid.JPEGBaseline8Bit, uid.JPEGExtended12Bit, uid.JPEGLSNearLossless, uid.JPEG2000, uid.HTJ2K)


def is_storage(sop_class: str) -> bool:
    """Return whether a SOP class is for storage, or is private, retired or unknown.

    The latter are accepted too, because a sender may abort the whole study if one class is rejected.
    """
    return uid_to_service_class(sop_class) in (StorageServiceClass, ServiceClass)


def choose_syntax(context: PresentationContext, proposed: Sequence[PresentationContext]) -> uid.UID | None:
    """The first lossless syntax of a context that can be decoded here, else the first lossy one; None to reject it.

    A context with only lossy syntaxes is accepted, because a sender need not decompress images that it stores lossily
    (PS3.5, 10.1). Videos and non-image objects are accepted even in an undecodable syntax, if no other is offered.

    Args:
        proposed: all contexts of the association.
    """
    decodable = [syntax for syntax in context.transfer_syntax if _can_decode(syntax)]
    if decodable:
        # False sorts before True, so this is the first lossless syntax if there is one.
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

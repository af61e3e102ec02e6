"""EfficientNet-Lite0, whose network and weights come from optional packages."""

from contextlib import AbstractContextManager

from datavector.utils.extras import requires_extra

EFFICIENTNET_LITE0 = "efficientnet_lite0"


def needs_lite0_packages() -> AbstractContextManager[None]:
    """Return a context in which a failed import names the extra that provides EfficientNet-Lite0."""
    return requires_extra("efficientnet", f"{EFFICIENTNET_LITE0} needs packages that are not installed")

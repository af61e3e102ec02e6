"""Base models as version 0.22.0 wrote them."""

import hashlib
import json

from datavector.artifacts.base_model import BASE_DESCRIPTION_FILE, BaseModelFolder
from datavector.utils.fs import canonical_json, write_json


def retire(base: BaseModelFolder, **keys: object) -> BaseModelFolder:
    """Rewrite `base.json` in an older format, with these keys replaced. The digest changes, so write a graph later."""
    file = base.path / BASE_DESCRIPTION_FILE
    description = json.loads(file.read_bytes())
    del description["digest"], description["measured_noise"], description["recipe"]["noise"]
    description["recipe"] |= {"mode": "local-head", "head_scale": 0.25, "head_rate_factor": 6.0}
    description |= {"format": "datavector-base/10", "needs": "0.21.0", **keys}
    write_json(file, {**description, "digest": "sha256:" + hashlib.sha256(canonical_json(description)).hexdigest()})
    return BaseModelFolder.load(base.path)

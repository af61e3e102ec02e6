"""The BaseModel resource: a pretrained classifier that hospitals fine-tune."""

from typing import ClassVar

from pydantic import Field

from aggregator.resources.common import Condition, Digest, FrozenModel, Resource


class BaseModelSpec(FrozenModel):
    architecture: str = Field(description="Name of the backbone, such as efficientnet_lite0.", min_length=1)
    classes: tuple[str, ...] = Field(description="Class label of each output, in order.", min_length=2)
    input_size: int = Field(description="Height and width of the input in pixels.", ge=1)
    artifact_digest: Digest = Field(description="Digest of the base model in the store.")


class BaseModelStatus(FrozenModel):
    conditions: tuple[Condition, ...] = Field(
        default=(), description="Available: whether the base model's files are in the store."
    )


class BaseModelResource(Resource):
    """A pretrained classifier that hospitals fine-tune. Its files are in the aggregator's store."""

    kind_name: ClassVar[str] = "BaseModel"
    plural: ClassVar[str] = "basemodels"
    spec: BaseModelSpec
    status: BaseModelStatus = BaseModelStatus()

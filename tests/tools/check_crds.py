"""Generates the CRDs from the classes in `aggregator.resources` (--write), or checks that the committed ones match.

Types, bounds, patterns, defaults and descriptions come from the Python classes. The tables below add CEL validation
and transition rules. All features used are stable in Kubernetes 1.32: structural schemas, CEL with optionals and the
quantity library, `fieldPath` and `selectableFields`.
"""

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import yaml

from aggregator.cluster.registry import KINDS
from aggregator.resources.base_model import BaseModelResource, BaseModelSpec
from aggregator.resources.common import API_VERSION, GROUP, Resource
from aggregator.resources.policy import AUTO, MergePolicy, MethodChoice, Resources, Toleration, Trigger
from aggregator.resources.vector import DataVector, VectorSpec
from aggregator.resources.version import ModelVersion, VersionSpec
from datavector.merge import method_names

CRD_FOLDER = Path(__file__).parents[2] / "charts/crds/templates"
# A copy for `crds.enabled` of the aggregator's chart. Helm installs a crds/ folder before it renders the templates, so
# the first installation can already include a policy. No later upgrade or uninstall touches these CRDs.
BUNDLE_FOLDER = CRD_FOLDER.parent.parent / "aggregator/charts/crds/crds"
BUNDLE_HEADER = "# Copied from charts/crds/templates/ by `make crds`. Do not edit.\n"
HEADER = "# Generated from aggregator/resources/ by `make crds`. Do not edit.\n"
# The category and the short names must not collide with those of other API groups, or kubectl would confuse them.
CATEGORY = "dvall"
KEEP_ANNOTATION = {"helm.sh/resource-policy": "keep"}  # uninstalling must not delete all resources
PART_OF_LABEL = {"app.kubernetes.io/part-of": "datavector"}  # selects all cluster-scoped objects
SHORT_NAMES = {BaseModelResource: "dvbase", DataVector: "dvec", MergePolicy: "dvpolicy", ModelVersion: "dvmodel"}
# The status of a resource before its first reconciliation, which makes Helm and Flux wait.
INITIAL_STATUS: dict[type[Resource], Json] = {MergePolicy: {"observedGeneration": -1}}
VALIDATIONS_KEY = "x-kubernetes-validations"
SECTION_DESCRIPTIONS = {"spec": "Desired state.", "status": "Observed state, written by the aggregator."}

Json = dict[str, Any]


# --- CEL validation and transition rules ----------------------------------------------------------------------


def rule(expression: str, message: str, *, field: str = "") -> Json:
    """Return a CEL rule. `field` is the relative path that a validation error points to."""
    return {"rule": expression, "message": message, **({"fieldPath": field} if field else {})}


def immutable_rule(subject: str, remedy: str) -> Json:
    """Return a rule that forbids any change."""
    return rule("self == oldSelf", f"{subject} cannot change; {remedy}")


def write_once_rule(field: str, message: str) -> Json:
    """Return a root-level rule that forbids changing a status field once it is set."""
    was_set = f"has(oldSelf.status) && has(oldSelf.status.{field})"
    is_set = f"has(self.status) && has(self.status.{field})"
    is_unchanged = f"self.status.{field} == oldSelf.status.{field}"
    return rule(f"!({was_set}) || ({is_set} && {is_unchanged})", message, field=f".status.{field}")


# Root-level rules. Only there can a rule read the name, and detect that the whole status was removed.
OBJECT_RULES: dict[type[Resource], list[Json]] = {
    DataVector: [
        write_once_rule("withdrawnAt", "a withdrawal stays recorded: withdrawnAt cannot change once it is set"),
    ],
    MergePolicy: [
        # Kubernetes has checked the characters of the name: a DNS subdomain.
        rule(
            "self.metadata.name.size() <= 52",
            "metadata.name of a MergePolicy has at most 52 characters: versions and labels are named after it",
        ),
    ],
    ModelVersion: [
        rule(
            "oldSelf.?status.?phase.orValue('') != 'Revoked' || self.?status.?phase.orValue('') == 'Revoked'",
            "a Revoked version stays Revoked: it contains a vector whose consent was withdrawn",
            field=".status.phase",
        ),
    ],
}


def quantity(value: str) -> str:
    """Return a CEL expression that converts an int-or-string value to a quantity."""
    return f"(type({value}) == string ? quantity({value}) : quantity('0').add(int({value})))"


def is_quantity(value: str) -> str:
    """Return a CEL expression that tests whether an int-or-string value is a non-negative quantity."""
    return f"(type({value}) == string ? isQuantity({value}) && !{value}.startsWith('-') : {value} >= 0)"


_REQUEST = "self.requests[name]"
_LIMIT = "self.limits[name]"

# Rules that apply wherever a class occurs in a schema.
CLASS_RULES: dict[type, list[Json]] = {
    BaseModelSpec: [immutable_rule("the spec of a BaseModel", "create one under another name")],
    VersionSpec: [immutable_rule("the spec of a ModelVersion", "change its MergePolicy, which makes a new version")],
    VectorSpec: [rule("!has(self.released) || has(oldSelf.released)", "set accepted instead", field=".released")],
    Trigger: [
        rule(
            "self.maxWaitSeconds >= self.quietPeriodSeconds",
            "maxWaitSeconds is shorter than quietPeriodSeconds",
            field=".maxWaitSeconds",
        ),
        rule(
            "self.?together.orValue(1) <= self.minHospitals",
            "together is more than minHospitals",
            field=".together",
        ),
    ],
    Resources: [
        rule(
            # Iterating over all resource names would exceed the API server's CEL cost budget.
            "['cpu', 'memory', 'ephemeral-storage'].all(name, !(name in self.requests) || !(name in self.limits)"
            f" || !{is_quantity(_REQUEST)} || !{is_quantity(_LIMIT)}"
            f" || {quantity(_REQUEST)}.compareTo({quantity(_LIMIT)}) <= 0)",
            "a request is larger than its limit",
            field=".requests",
        )
    ],
    Toleration: [
        rule(
            "self.operator == 'Exists' || self.?key.orValue('') != ''",
            "a toleration without a key needs operator: Exists",
            field=".operator",
        ),
        rule(
            "self.operator == 'Equal' || self.?value.orValue('') == ''",
            "a toleration with operator: Exists takes no value",
            field=".operator",
        ),
        rule(
            "!has(self.tolerationSeconds) || self.?effect.orValue('') == 'NoExecute'",
            "tolerationSeconds needs effect: NoExecute",
            field=".tolerationSeconds",
        ),
    ],
}

_QUANTITIES = {
    "additionalProperties": {"x-kubernetes-int-or-string": True, "maxLength": 32},
    VALIDATIONS_KEY: [
        rule(f"self.all(name, {is_quantity('self[name]')})", "each value must be a quantity such as 500m, 2 or 4Gi")
    ],
}
_IMMUTABLE_VECTOR_FIELDS = [
    "hospital",
    "baseModelRef",
    "sequence",
    "artifact",
    "sampleCount",
    "classCounts",
    "generation",
    "start",
    "training",
]
_NEW_VECTOR_REMEDY = "a hospital that has something new sends a new vector"

# Additional schema keys of single fields: rules, and allowed values that the Python type does not list.
FIELD_KEYS: dict[tuple[type, str], Json] = {
    **{
        (VectorSpec, field): {VALIDATIONS_KEY: [immutable_rule(field, _NEW_VECTOR_REMEDY)]}
        for field in _IMMUTABLE_VECTOR_FIELDS
    },
    (VectorSpec, "consent"): {
        VALIDATIONS_KEY: [
            rule(
                "oldSelf == 'Granted' || self == 'Withdrawn'",
                "consent that was withdrawn cannot be granted again; the hospital sends a new vector",
            )
        ]
    },
    (Resources, "requests"): _QUANTITIES,
    (Resources, "limits"): _QUANTITIES,
    (MethodChoice, "name"): {"enum": [*method_names(), AUTO]},
}
# Fields that only stored objects have, by class name. The API server would prune them before `stored.decode` sees
# them, since the CRDs are upgraded before the operator.
STORED_FIELDS: dict[str, Json] = {
    "VectorSpec": {"released": {"description": "Deprecated: read as accepted, and cannot be set.", "type": "boolean"}},
    "VersionStatus": {
        "head": {
            "description": "Deprecated: tells whether a version of 0.22.0 or older is a last model.",
            "type": "object",
            "properties": {"kind": {"description": "Deprecated.", "type": "string"}},
        }
    },
}
# Lists of type map (x-kubernetes-list-type), with the field that is their unique key.
LIST_KEYS = {"conditions": "type", "inputs": "dataVector", "guests": "digest"}


# --- Printer columns ------------------------------------------------------------------------------------------


def column(name: str, path: str, kind: str = "string", *, wide: bool = False, description: str = "") -> Json:
    """Return a printer column for `kubectl get`. A `wide` one is shown only with `-o wide`."""
    fields: Json = {"name": name, "type": kind, "jsonPath": path}
    if description:
        fields["description"] = description
    if wide:
        fields["priority"] = 1
    return fields


def condition_column(name: str, field: str = "status", *, kind: str = "Ready", wide: bool = False) -> Json:
    """Return a printer column that shows a field of the condition of type `kind`."""
    return column(name, f'.status.conditions[?(@.type=="{kind}")].{field}', wide=wide)


AGE = column("Age", ".metadata.creationTimestamp", "date")
# kubectl shows only the first match of a JSONPath, so a version's hospitals cannot be a column.
COLUMNS: dict[type[Resource], list[Json]] = {
    BaseModelResource: [
        column("Architecture", ".spec.architecture"),
        condition_column("Available", kind="Available"),
        column("Digest", ".spec.artifactDigest", wide=True),
        AGE,
    ],
    DataVector: [
        column("Hospital", ".spec.hospital"),
        column("Sequence", ".spec.sequence", "integer"),
        column("Images", ".spec.sampleCount", "integer"),
        column("Generation", ".spec.generation", "integer", wide=True),
        column("Consent", ".spec.consent"),
        condition_column("Ready"),
        condition_column("Reason", "reason", wide=True),
        column("Merged-In", ".status.mergedIn", description="Ready versions that contain it."),
        column("Erased", ".status.erasedAt", "date", wide=True, description="How long ago its file was erased."),
        AGE,
    ],
    MergePolicy: [
        column("Base", ".spec.baseModelRef"),
        column("Method", ".spec.method.name"),
        column("Min-Hospitals", ".spec.trigger.minHospitals", "integer", description="Minimum number of hospitals."),
        condition_column("Ready"),
        column("Latest", ".status.latestVersion"),
        column("Served", ".status.servedVersion", wide=True, description="The version that clients get."),
        column("Suspended", ".spec.suspend", "boolean", wide=True),
        column("Update", ".status.update.step", description="The step of the running or last update."),
        column("Waiting-For", ".status.waitingFor"),
        AGE,
    ],
    ModelVersion: [
        column("Policy", ".spec.policyRef"),
        column("Phase", ".status.phase"),
        condition_column("Ready"),
        condition_column("Gate", "reason", kind="Served", wide=True),
        column("Generation", ".spec.generation", "integer", wide=True, description="0: trained from the base model."),
        column("Interim", ".status.interim", "boolean", wide=True, description="Its update is still running."),
        column(
            "Balanced-Accuracy",
            ".status.evaluation.all.balancedAccuracy",
            "number",
            wide=True,
            description="Pooled over all hospitals that evaluated the version.",
        ),
        column("Message", ".status.message", wide=True),
        AGE,
    ],
}
SELECTABLE: dict[type[Resource], tuple[str, ...]] = {
    BaseModelResource: (),
    DataVector: (".spec.hospital", ".spec.baseModelRef", ".spec.consent"),
    MergePolicy: (".spec.baseModelRef",),
    ModelVersion: (".spec.policyRef", ".status.phase"),
}


# --- Schema generation ----------------------------------------------------------------------------------------

# Keys of pydantic's JSON schemas that are copied into a structural schema, and keys that are translated. `title` is
# dropped, and so is `additionalProperties: false`: Kubernetes prunes unknown fields, or rejects them if the client asks
# for strict validation, as kubectl does.
COPIED_KEYS = (
    "description", "type", "format", "enum", "pattern", "minimum", "maximum", "minLength", "maxLength", "minItems",
    "maxItems", "minProperties", "maxProperties", "required",
)  # fmt: skip
TRANSLATED_KEYS = {
    "$ref", "anyOf", "title", "default", "exclusiveMinimum", "items", "additionalProperties", "properties",
}  # fmt: skip


def definitions() -> dict[str, Json]:
    """Return all CRDs, by the plural name of their kind."""
    return {kind.plural: definition(kind) for kind in KINDS}


def definition(kind: type[Resource]) -> Json:
    """Return the CRD of a kind."""
    version: Json = {
        "name": API_VERSION,
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "additionalPrinterColumns": COLUMNS[kind],
        "schema": {"openAPIV3Schema": schema(kind)},
    }
    if SELECTABLE[kind]:
        version["selectableFields"] = [{"jsonPath": path} for path in SELECTABLE[kind]]
    names = {
        "kind": kind.kind_name,
        "listKind": f"{kind.kind_name}List",
        "plural": kind.plural,
        "singular": kind.kind_name.lower(),
        "shortNames": [SHORT_NAMES[kind]],
        "categories": [CATEGORY],
    }
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{kind.plural}.{GROUP}", "labels": PART_OF_LABEL, "annotations": KEEP_ANNOTATION},
        "spec": {"group": GROUP, "names": names, "scope": "Namespaced", "versions": [version]},
    }


def schema(kind: type[Resource]) -> Json:
    """Return the structural schema of a kind. Status fields get no defaults, so unwritten fields stay absent."""
    json_schema = kind.model_json_schema(by_alias=True)
    properties: Json = {"metadata": {"type": "object"}}
    for part, description in SECTION_DESCRIPTIONS.items():
        source = {"description": description, **json_schema["properties"][part]}
        properties[part] = _SchemaTranslator(json_schema["$defs"], keep_defaults=part == "spec").schema(source)
        properties[part].pop("default", None)
    if kind in INITIAL_STATUS:
        properties["status"]["default"] = INITIAL_STATUS[kind]
    rules = OBJECT_RULES.get(kind)
    return {
        "description": json_schema["description"],
        "type": "object",
        "required": ["spec"],
        "properties": properties,
        **({VALIDATIONS_KEY: rules} if rules else {}),
    }


class _SchemaTranslator:
    """Translates pydantic's JSON schemas to Kubernetes structural schemas.

    Args:
        class_schemas: pydantic's `$defs`, by class name.
        keep_defaults: Whether default values are included.
    """

    def __init__(self, class_schemas: dict[str, Json], *, keep_defaults: bool) -> None:
        self._class_schemas = class_schemas
        self._keep_defaults = keep_defaults

    def schema(self, source: Json) -> Json:
        """Translate the schema of a field or list item, recursively."""
        source, rules = self._resolve(source)
        if unknown := source.keys() - {*COPIED_KEYS, *TRANSLATED_KEYS}:
            raise ValueError(f"{source.get('title')} has {', '.join(sorted(unknown))}, which is not translated")
        result = {key: source[key] for key in COPIED_KEYS if key in source}
        if "exclusiveMinimum" in source:
            result |= _exclusive_minimum(source["exclusiveMinimum"], source["type"])
        if self._keep_defaults and source.get("default") is not None:
            result["default"] = _normalise_default(source["default"])
        if "items" in source:
            result["items"] = self.schema(source["items"])
        if isinstance(source.get("additionalProperties"), dict):
            result["additionalProperties"] = self.schema(source["additionalProperties"])
        elif source.get("additionalProperties") is True:
            result["x-kubernetes-preserve-unknown-fields"] = True
        if "properties" in source:
            result["properties"] = self._properties(source)
        if rules:
            result[VALIDATIONS_KEY] = rules
        return result

    def _properties(self, source: Json) -> Json:
        properties = {}
        for name, field in source["properties"].items():
            result = self.schema(field) | _KEYS_BY_FIELD_NAME.get((source["title"], name), {})
            if name in LIST_KEYS and "items" in result:
                result |= {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": [LIST_KEYS[name]]}
            properties[name] = result
        return properties | STORED_FIELDS.get(source["title"], {})

    def _resolve(self, source: Json) -> tuple[Json, list[Json]]:
        """Inline a `$ref` and drop the null alternative (None is written as absent). Also return the class's rules."""
        if "anyOf" in source:
            (value,) = (option for option in source["anyOf"] if option != {"type": "null"})
            source = {**value, **source}
        if "$ref" not in source:
            return source, []
        name = source["$ref"].rpartition("/")[2]
        return {**self._class_schemas[name], **source}, _RULES_BY_CLASS_NAME.get(name, [])


_RULES_BY_CLASS_NAME = {part.__name__: rules for part, rules in CLASS_RULES.items()}
_KEYS_BY_FIELD_NAME = {(part.__name__, field): keys for (part, field), keys in FIELD_KEYS.items()}


def _exclusive_minimum(bound: float, kind: str) -> Json:
    """Express an exclusive lower bound in OpenAPI 3.0, where `exclusiveMinimum` is a flag on `minimum`."""
    if kind == "integer":
        return {"minimum": int(bound) + 1}
    return {"minimum": bound, "exclusiveMinimum": True}


def _normalise_default(value: Any) -> Any:
    """Remove nulls from a default value, and write whole numbers as integers: 60, not 60.0."""
    if isinstance(value, dict):
        return {key: _normalise_default(item) for key, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_normalise_default(item) for item in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


# --- Files ----------------------------------------------------------------------------------------------------


def render_files() -> dict[str, str]:
    """Return the YAML text of each CRD, by file name."""
    documents = json.loads(json.dumps(definitions()))  # unshare objects, so that YAML uses no aliases
    return {
        f"{plural}.yaml": HEADER + yaml.safe_dump(document, sort_keys=False, width=110)
        for plural, document in documents.items()
    }


def write(folder: Path) -> None:
    """Write the CRDs into a folder, creating it if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in render_files().items():
        (folder / name).write_text(text, encoding="utf-8")


def bundle() -> dict[str, str]:
    """Return the text of each CRD that the aggregator's chart bundles, by file name."""
    return {path.name: BUNDLE_HEADER + path.read_text().removeprefix(HEADER) for path in CRD_FOLDER.glob("*.yaml")}


def write_bundle() -> None:
    shutil.rmtree(BUNDLE_FOLDER, ignore_errors=True)
    BUNDLE_FOLDER.mkdir(parents=True)
    for name, text in bundle().items():
        (BUNDLE_FOLDER / name).write_text(text, encoding="utf-8")


def stale_files() -> list[str]:
    """Return the names of the committed files that are outdated, missing or superfluous."""
    expected = render_files()
    committed = {path.name: text for path in CRD_FOLDER.glob("*.yaml") if (text := path.read_text()).startswith(HEADER)}
    bundled = {path.name: path.read_text() for path in BUNDLE_FOLDER.glob("*")}
    differing = (expected.items() ^ committed.items()) | (bundle().items() ^ bundled.items())
    return sorted({name for name, _ in differing})


def main() -> None:
    if "--write" in sys.argv:
        write(CRD_FOLDER)
        write_bundle()
        return
    if names := stale_files():
        sys.exit(f"CRDs are not current: {', '.join(names)}; run `make crds`")
    print("CRDs are current")


if __name__ == "__main__":
    main()

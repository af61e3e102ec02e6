"""Names that look internal but are formats or interfaces. Adding one is fine; renaming one breaks users."""

import dataclasses
import inspect
import pkgutil

import pytest

from agent.catalogue import roster, tables
from agent.transport import disclosure_ledger, offline_spool
from aggregator.receiver import offline
from aggregator.store import inbox, updates
from datavector import errors
from datavector.apps.pacs import result_objects, study_spool
from datavector.artifacts import base_model, reference_images, training_recipe
from datavector.evaluation import patient_counts, roc
from datavector.merge import registry
from datavector.release.graph import parity_probes
from datavector.release.pages import tripod_checklist
from datavector.status import overview
from datavector.training import settings, trainer

# Field names become keys of stored files, or fields of protobuf messages.
STORED_FIELDS = {
    disclosure_ledger.Entry: "time state what bytes sha256 to base version payload",
    tables.History: (
        "key format patient_count renewals ledger_entries gaps erasures whole trained replaced delivered run seed"
    ),
    tables.Image: "pixels patient id identifies role",
    tables.Alias: "id patients keys absent former",
    tables.Exclusion: "erasure named patients joins has_evidence",
    tables.Objection: "id patients cells agreeing",
    tables.Selection: "mask lacks_ids",
    tables.Work: "name use selection vector time",
    tables.Clue: "digest role",
    roster.Sample: "images files patient labels listed_split split copies is_edited",
    roster.Roster: "state samples base settings data training_size training_classes unread unknown_files",
    offline_spool._SpoolState: "format site taken written",
    offline._ExchangeState: "format taken written answered",
    inbox.View: "policies vectors versions",
    inbox.Withdrawal: "vector hospital base_model_ref digest withdrawn_at only_said",
    base_model.Input: "size mean std values window percentiles fit mirror",
    base_model.Origin: "source licence",
    reference_images.ReferenceImages: "images labels held_out sizes patients",
    training_recipe.Augmentation: "degrees shift zoom zoom_spread light",
    training_recipe.Recipe: (
        "epochs learning_rate method min_steps max_learning_rate layer_decay head_rate_factor max_gradient_norm "
        "patch_dropout augmentation noise trains_on_validation"
    ),
    patient_counts.RareClassCounts: "answers bins scores",
    patient_counts.Baseline: "auroc difference low high",
    patient_counts.PatientFlow: "training held_out left_out",  # stored in this order
    roc.Calibration: "intercept slope gap",
    result_objects.Result: "report page",
    study_spool.ResultRecord: "time version study asked objects state",
    parity_probes.Parity: "max_abs_difference logit_spread",
    tripod_checklist.Item: "item title text",
    overview.Reason: "kind title text",
    overview.Hospital: "name taught note seen",
    overview.Version: "name phase since reached note",
    overview.Progress: "contributions missing lists_members next_steps",
    overview.Overview: "reasons hospitals versions figures test_sets descriptions progress missing alive",
    trainer.EpochReport: (
        "epoch epochs train_loss val_loss val_accuracy val_balanced_accuracy learning_rate images_per_second"
    ),
    trainer.TrainingState: "epoch step loss best best_score history",
    settings.TrainSettings: ("epochs batch_size learning_rate weight_decay seed device processes"),
}

# Class names travel in gRPC trailers, metric labels and condition reasons.
ERRORS = """
AlreadyWithdrawn ApiConflict ApiForbidden ApiRejected ApiUnavailable ArtifactError BaseModelError CertificateError
ClusterError ConfigError CrdOutdated DataError DataVectorError Denied DiskFull InternalError Interrupted NotFound
NotReady ObjectMissing ObjectsLost OtherVersion ProtocolError QuotaExceeded Refused ReleaseError Replaced
StoreMissing TryAgain Unreachable UnreadableData UsageError WrongHospital WrongLayout
"""

# A method's keyword parameters are the `method.parameters` of policies.
MERGE_METHODS = {
    "dare": "density seed scale",
    "geometric-median": "scale",
    "iso-c": "scale",
    "krum": "byzantine",
    "mean": "",
    "median": "scale",
    "model-stock": "scale",
    "rescaled-mean": "max_factor",
    "scaled-sum": "",
    "sum": "scale",
    "ties": "density scale",
    "trimmed-mean": "trim scale",
    "weighted-mean": "",
}

# Charts and Job manifests name these modules, and the manual these functions, with their parameters.
IMPORTS = {
    "agent.commands": "",
    "aggregator.cluster.operator": "",
    "aggregator.commands": "",
    "aggregator.job": "",
    "datavector.artifacts.base_model:Input.parse": "",
    "datavector.commands.main:main": "",
    "datavector.data.decode:decode": "path input frame",
    "datavector.merge.registry:method": "prepare whole",
    "datavector.release.case:read_case": "paths input most series",
}


def field_names(record):
    if dataclasses.is_dataclass(record):
        return {field.name for field in dataclasses.fields(record)}
    return set(getattr(record, "_fields", None) or record.model_fields)


@pytest.mark.parametrize("record", STORED_FIELDS, ids=lambda record: f"{record.__module__}.{record.__name__}")
def test_stored_records_keep_their_field_names(record):
    assert field_names(record) >= set(STORED_FIELDS[record].split())


def test_ledger_keeps_its_entry_kinds():
    assert set(disclosure_ledger.EntryKind) >= {
        "visit, by the site",
        "withdrawal, preview",
        "rejoin",
        "withdrawal, by the site",
        "guarantee",
        "announcement",
        "withdrawal, again",
        "vector",
        "withdrawal",
        "visit",
    }


def test_errors_keep_their_class_names():
    assert [getattr(errors, name).__name__ for name in ERRORS.split()] == ERRORS.split()


@pytest.mark.parametrize("name", MERGE_METHODS)
def test_merge_methods_keep_their_parameters(name):
    assert set(registry._METHODS[name].parameters) >= set(MERGE_METHODS[name].split())


@pytest.mark.parametrize("path", IMPORTS)
def test_documented_imports_keep_their_names_and_parameters(path):
    imported = pkgutil.resolve_name(path)
    assert all(name in inspect.signature(imported).parameters for name in IMPORTS[path].split())


def test_case_keeps_its_documented_attributes():
    case = pkgutil.resolve_name("datavector.release.case:Case")
    assert {*dir(case), *field_names(case)} >= {"images", "pictures", "seen"}


def test_record_of_agents_keeps_its_stored_keys():
    assert {field.alias for field in updates.AgentStatus.model_fields.values()} >= {"visited", "visitRefusal"}

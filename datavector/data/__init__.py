"""Load a hospital's dataset: index its files, assign splits, check and decode the images. Start at `ImageDataset`.

Other packages import from here, from `decode` and `image_identity`, and from the HTML and CSV reports in `checks`. Data
augmentation is in `datavector.training`.
"""

from datavector.data.case_input import Case as Case
from datavector.data.case_input import with_own_values as with_own_values
from datavector.data.checks.class_counts import DataSummary as DataSummary
from datavector.data.checks.class_counts import describe_training_minimum as describe_training_minimum
from datavector.data.checks.class_counts import trainable_classes as trainable_classes
from datavector.data.checks.pixels import report_decode_failures as report_decode_failures
from datavector.data.checks.result import CheckResult as CheckResult
from datavector.data.checks.result import check_dataset as check_dataset
from datavector.data.checks.result import check_decoded_images as check_decoded_images
from datavector.data.dataset import DecodedImages as DecodedImages
from datavector.data.dataset import ImageDataset as ImageDataset
from datavector.data.display_image import DisplayImage as DisplayImage
from datavector.data.index.case_grouping import group_paths_by_case as group_paths_by_case
from datavector.data.index.dicom_headers import find_non_diagnostic_files as find_non_diagnostic_files
from datavector.data.index.image_folder import is_hidden_or_system_path as is_hidden_or_system_path
from datavector.data.index.loader import is_image_folder as is_image_folder
from datavector.data.index.loader import manifest_path as manifest_path
from datavector.data.index.multilabel import is_no_finding_label as is_no_finding_label
from datavector.data.index.rows import Consent as Consent
from datavector.data.index.rows import IndexRow as IndexRow
from datavector.data.index.rows import Reason as Reason
from datavector.data.index.spreadsheet import require_manifest_size as require_manifest_size
from datavector.data.input_errors import SkipNote as SkipNote
from datavector.data.input_errors import WarningNote as WarningNote
from datavector.data.input_errors import file_error as file_error
from datavector.data.input_warning import PARTIAL_STUDY_CODES as PARTIAL_STUDY_CODES
from datavector.data.input_warning import InputWarning as InputWarning
from datavector.data.input_warning import warn_of_unreadable as warn_of_unreadable
from datavector.data.io.deflated import inflated_size as inflated_size
from datavector.data.io.dicom import DATAVECTOR_MANUFACTURER as DATAVECTOR_MANUFACTURER
from datavector.data.io.dicom import DicomInfo as DicomInfo
from datavector.data.io.dicom import is_dicom as is_dicom
from datavector.data.io.dicom import read_dicom_info as read_dicom_info
from datavector.data.io.dicom import read_tags as read_tags
from datavector.data.io.formats import RASTER_EXTENSIONS as RASTER_EXTENSIONS
from datavector.data.io.formats import VIDEO_EXTENSIONS as VIDEO_EXTENSIONS
from datavector.data.io.formats import VOLUME_EXTENSIONS as VOLUME_EXTENSIONS
from datavector.data.io.formats import detect_extension as detect_extension
from datavector.data.io.formats import extension as extension
from datavector.data.io.formats import lacks_extension as lacks_extension
from datavector.data.io.resize import to_graph_input as to_graph_input
from datavector.data.notes import Note as Note
from datavector.data.preprocess import read_image_pixels as read_image_pixels
from datavector.data.records import MANIFEST_FILE as MANIFEST_FILE
from datavector.data.records import CellMeaning as CellMeaning
from datavector.data.records import ImageId as ImageId
from datavector.data.records import ImageRecord as ImageRecord
from datavector.data.records import ImageRef as ImageRef
from datavector.data.records import ManifestOptions as ManifestOptions
from datavector.data.records import patient_keys as patient_keys
from datavector.data.records import sufficient_test_fraction as sufficient_test_fraction
from datavector.data.study_inspection import StudyInspection as StudyInspection
from datavector.data.study_inspection import find_scouts_and_screens as find_scouts_and_screens
from datavector.data.study_inspection import inspect_files as inspect_files

"""Load a hospital's dataset: index its files, assign splits, check and decode the images. Start at `ImageDataset`.

Other packages import from here, from `decode`, and from the HTML and CSV reports in `checks`. Data augmentation is in
`datavector.training`.
"""

from datavector.data.case_input import Case as Case
from datavector.data.checks.class_counts import DataSummary as DataSummary
from datavector.data.checks.pixels import about_unreadable as about_unreadable
from datavector.data.checks.result import Checked as Checked
from datavector.data.checks.result import check as check
from datavector.data.checks.result import compare as compare
from datavector.data.dataset import Decoded as Decoded
from datavector.data.dataset import Images as Images
from datavector.data.index.case_grouping import tell_cases_apart as tell_cases_apart
from datavector.data.index.dicom_headers import no_pictures as no_pictures
from datavector.data.index.image_folder import is_aside as is_aside
from datavector.data.index.multilabel import means_nothing as means_nothing
from datavector.data.index.spreadsheet import refuse_large as refuse_large
from datavector.data.input_errors import file_error as file_error
from datavector.data.io.dicom import CAPTURES as CAPTURES
from datavector.data.io.dicom import MAKER as MAKER
from datavector.data.io.dicom import SCOUTS as SCOUTS
from datavector.data.io.dicom import SCREENS as SCREENS
from datavector.data.io.dicom import VIEWS as VIEWS
from datavector.data.io.dicom import Identity as Identity
from datavector.data.io.dicom import identify as identify
from datavector.data.io.dicom import is_dicom as is_dicom
from datavector.data.io.formats import extension as extension
from datavector.data.io.formats import is_bare as is_bare
from datavector.data.io.formats import kind_of as kind_of
from datavector.data.notes import Note as Note
from datavector.data.records import Answer as Answer
from datavector.data.records import Picture as Picture
from datavector.data.records import Record as Record
from datavector.data.records import Table as Table

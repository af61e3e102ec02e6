"""pydicom and pynetdicom inflate a whole dataset without a limit, so the listener must never leave that to them."""

import asyncio

import numpy as np
from pydicom import dcmread, filereader
from pydicom.uid import CTImageStorage, DeflatedExplicitVRLittleEndian
from pynetdicom.sop_class import StudyRootQueryRetrieveInformationModelFind

from datavector.apps.pacs import dimse
from tests.datavector.apps.pacs.pacs import associate, running_listener, settle
from tests.files.dicom import deflate, write_dicom


async def test_deflated_clip_gets_a_result(pacs, listener_settings, release, tmp_path, monkeypatch):
    frames = np.random.default_rng(0).integers(0, 255, (3, 20, 20), np.uint8)
    identifiers = {"Modality": "CT", "PatientID": "P7", "StudyInstanceUID": "1.2", "SeriesInstanceUID": "1.2.1"}
    clip = dcmread(deflate(write_dicom(tmp_path / "clip.dcm", frames, **identifiers)))
    monkeypatch.delattr(filereader, "zlib")

    def send():
        association = associate(listener_settings, (CTImageStorage, [DeflatedExplicitVRLittleEndian]))
        assert association.send_c_store(clip).Status == 0
        association.release()

    pacs.open()
    async with running_listener(listener_settings, release):
        await asyncio.to_thread(send)
        await settle(listener_settings)
    assert pacs.scored_images() == [{clip.SOPInstanceUID}]
    assert {result.PatientID for result in pacs.results()} == {"P7"}


def test_queries_do_not_offer_deflate(pacs, listener_settings):
    pacs.open()
    with dimse._associate(listener_settings, StudyRootQueryRetrieveInformationModelFind) as association:
        (context,) = association.requestor.requested_contexts
    assert DeflatedExplicitVRLittleEndian not in context.transfer_syntax

"""After a rollback, DataVector 0.21.0 reads the records of a running update."""

import os
import subprocess
import sys
from datetime import timedelta

from aggregator.store.files import Store
from aggregator.store.updates import AgentStatus, UpdateRecords
from tests.aggregator.control.consortium import Consortium
from tests.released.conftest import check_out

READ_RECORDS = """
import pathlib, sys
from aggregator.store.files import Store
from aggregator.store.updates import Update, UpdateRecords

assert "first_merged_at" not in Update.model_fields, "this is not the old code"
records = UpdateRecords(Store(pathlib.Path(sys.argv[1])), "trial")
update = records.update()
print(update.format, update.number, update.stage, update.started_at, *records.agents())
"""


def test_0_21_reads_the_records_of_an_update_that_waits_for_founders(tmp_path):
    consortium = Consortium(dict.fromkeys("ab", 30), expectedMembers=[*"abcd"])
    consortium.send_new_data("a", "b")
    consortium.run(timedelta(days=2))
    update = consortium.aggregator.state.update
    assert update.first_merged_at
    store = Store(tmp_path / "store")
    records = UpdateRecords(store, "trial")
    records.save_update(update.model_copy(update={"follows_no_merge": True}))
    records.save_agent("guest", AgentStatus(is_guest=True))

    old_code = check_out("299b788", tmp_path / "code")
    environment = {**os.environ, "PYTHONPATH": str(old_code)}
    command = [sys.executable, "-c", READ_RECORDS, store.root]
    output = subprocess.check_output(command, cwd=old_code, env=environment, text=True)
    assert output.strip() == f"datavector-update/1 1 finishing {update.started_at} guest"

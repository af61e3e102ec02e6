"""Readiness probe of the serving Pods: `serving_ready.py SOURCE URL`.

A server is ready when a model is loaded, and also while there is no release to serve. So `helm install --wait`
does not wait for hospitals, and a new Pod that cannot get the release does not replace a Pod that has it.
SOURCE is the store's folder of releases, or the file in which `release fetch --watch` records the receiver's answer.
"""

import http.client
import json
import ssl
import sys
from pathlib import Path

source, url = Path(sys.argv[1]), sys.argv[2]
scheme, address = url.split("://")
if source.is_dir():
    needs_model = any(path.is_symlink() and path.is_dir() for path in source.iterdir())
elif source.is_file() and source.stat().st_size:
    needs_model = not json.loads(source.read_bytes()).get("no_release")
else:
    sys.exit("the receiver has not answered yet: see the log")
if scheme == "https":  # the certificate is not for localhost
    connection = http.client.HTTPSConnection(address, context=ssl._create_unverified_context())  # noqa: S323
else:
    connection = http.client.HTTPConnection(address)
connection.request("GET", "/v2/health/ready" if needs_model else "/v2/health/live")
if connection.getresponse().status != http.client.OK:
    sys.exit("the aggregator may have a release, but no model is loaded: see the log")

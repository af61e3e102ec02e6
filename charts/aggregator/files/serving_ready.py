"""Readiness probe of the serving Pods: `serving_ready.py RELEASES URL`.

A server is ready when a model is loaded, and also while the store has no release to serve. So `helm install --wait`
does not wait for hospitals, and a new Pod that cannot load the release does not replace a Pod that can.
"""

import http.client
import ssl
import sys
from pathlib import Path

releases, url = sys.argv[1:]
scheme, address = url.split("://")
has_release = any(path.is_symlink() and path.is_dir() for path in Path(releases).iterdir())
if scheme == "https":  # the certificate is not for localhost
    connection = http.client.HTTPSConnection(address, context=ssl._create_unverified_context())  # noqa: S323
else:
    connection = http.client.HTTPConnection(address)
connection.request("GET", "/v2/health/ready" if has_release else "/v2/health/live")
if connection.getresponse().status != http.client.OK:
    sys.exit("the store has a release, but no model is loaded: see the log")

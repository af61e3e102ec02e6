"""The script of `helm test`: checks the receiver's certificate, and the metrics of receiver and operator."""

import json
import os
import socket
import ssl
import sys
import time
import urllib.request

TIMEOUT_SECONDS = 10
RETRY_WINDOW_SECONDS = float(os.environ.get("CHECK_PATIENCE", "30"))  # a Service takes a while to route to a new Pod
PROCESSES = ("receiver", "operator")


def check_certificate(host: str, port: int, names: list[str], authority: str) -> str:
    """Check in a TLS handshake that the certificate is from the CA in the file `authority`, and for one of `names`."""
    problem = ""
    for name in names:
        context = ssl.create_default_context(cafile=authority)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Verify like gRPC: an intermediate CA may be the trust anchor, and Python's strict rules are off.
        context.verify_flags = (context.verify_flags | ssl.VERIFY_X509_PARTIAL_CHAIN) & ~ssl.VERIFY_X509_STRICT
        context.set_alpn_protocols(["h2"])
        try:
            with socket.create_connection((host, port), TIMEOUT_SECONDS) as connection:
                context.wrap_socket(connection, server_hostname=name).close()
        except ssl.SSLCertVerificationError as error:
            problem = error.verify_message
        except OSError as error:
            raise ValueError(f"{host}:{port} does not answer ({error}); is the receiver ready?") from error
        else:
            return f"valid for {name}, issued by the CA in {authority}"
    raise ValueError(
        f"{problem}\n      have the CA of ca.crt issue the certificate for the name that hospitals connect to "
        f"(datavector certs issue --aggregator --server-name {names[0]}); "
        "if that is another name, set the value tls.serverName to it"
    )


def check_metrics(name: str, port: int, process: str) -> str:
    """Check that one of the Pods behind the headless Service `name` exports the metrics of `process`."""
    try:
        addresses = sorted({info[4][0] for info in socket.getaddrinfo(name, port, type=socket.SOCK_STREAM)})
    except OSError as error:
        raise ValueError(f"{name} has no address ({error}); is any Pod of the release running?") from error
    proxyless_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for address in addresses:
        host = f"[{address}]" if ":" in address else address
        try:
            with proxyless_opener.open(f"http://{host}:{port}/metrics", timeout=TIMEOUT_SECONDS) as response:
                if f"datavector_{process}_" in response.read().decode():
                    return f"at {host}:{port}"
        except OSError:
            continue  # the other process may be at the next address
    raise ValueError(f"no Pod at {', '.join(addresses)}, port {port}, exports them; is the {process} running?")


def retry_until(check, deadline: float) -> str:
    """Call `check` until it succeeds; after `deadline`, in monotonic time, let its error through."""
    while True:
        try:
            return check()
        except OSError, ValueError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(1)


def main() -> int:
    deadline = time.monotonic() + RETRY_WINDOW_SECONDS
    settings = json.loads(os.environ["CHECK"])
    checks = {"certificate": lambda: check_certificate(**settings["exchange"])}
    for process in PROCESSES:
        checks[f"{process}'s metrics"] = lambda process=process: check_metrics(**settings["metrics"], process=process)
    failed = False
    for name, check in checks.items():
        try:
            print(f"ok    {name:<20} {retry_until(check, deadline)}", flush=True)
        except (OSError, ValueError) as error:
            failed = True
            print(f"FAIL  {name:<20} {error}", flush=True)
    print("not ready: see above" if failed else "ready")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

"""The main script of the single executable, which also stands in for `python -P -m MODULE` when a node starts a child process."""

import faulthandler
import os
import runpy
import signal
import sys
import threading
import time
from glob import glob

# The bundled OpenSSL knows only where the build machine's distribution keeps the trusted certificates.
CA_BUNDLES = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
CA_DIRECTORIES = ("/etc/ssl/certs", "/etc/pki/tls/certs", "/etc/pki/ca-trust/extracted/pem/directory-hash")
CHECK_FILES_S = 2


def is_intact(listing: dict[str, set[str]]) -> bool:
    try:
        return all(names.issubset(os.listdir(folder)) for folder, names in listing.items())
    except OSError as error:  # running out of file descriptors says nothing about the files
        return not isinstance(error, FileNotFoundError)


def stop_if_files_vanish(has_lost_files: threading.Event) -> None:
    """Shut down if a cleaner of the temporary folder deletes the unpacked program, which only the next start unpacks again."""
    root = os.path.dirname(sys.executable)
    listing = {folder: set(files) for folder, _, files in os.walk(root)}
    while is_intact(listing):
        time.sleep(CHECK_FILES_S)
    has_lost_files.set()
    os.kill(os.getpid(), signal.SIGTERM)


def main() -> None:
    # The bundled interpreter ignores Python's environment variables, but the systemd unit relies on this one.
    if os.environ.get("PYTHONFAULTHANDLER") and sys.stderr is not None:
        faulthandler.enable()
    if "SSL_CERT_FILE" not in os.environ and (bundle := next(filter(os.path.exists, CA_BUNDLES), None)):
        # The second variable tells `exec` and `crontab` not to pass the first on to their commands.
        os.environ.update(SSL_CERT_FILE=bundle, _WHEELSCHED_SET_SSL_CERT_FILE="1")
    if "SSL_CERT_DIR" not in os.environ and (directory := next((each for each in CA_DIRECTORIES if glob(f"{each}/????????.0")), None)):
        os.environ.update(SSL_CERT_DIR=directory, _WHEELSCHED_SET_SSL_CERT_DIR="1")
    has_lost_files = threading.Event()
    if sys.argv[1:2] in (["serve"], ["dev"]):
        threading.Thread(target=stop_if_files_vanish, args=(has_lost_files,), name="unpacked files", daemon=True).start()
    match sys.argv[1:]:
        case ["-P", "-m", module, *arguments] | ["-m", module, *arguments] if module.startswith("wheelsched."):
            sys.argv[1:] = arguments
        case _:
            module = "wheelsched.cli"
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    finally:
        if has_lost_files.is_set():  # exit with 1, so that a service manager restarts the node
            sys.exit(f"wheelsched: files in {os.path.dirname(sys.executable)} were deleted; start the node again to unpack them")


main()

"""The main script of the single executable, which also stands in for `python -P -m MODULE` when a node starts a child process."""

import faulthandler
import os
import runpy
import sys

# The bundled OpenSSL knows only where the build machine's distribution keeps the trusted certificates.
CA_BUNDLES = ("/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/ca-bundle.pem", "/etc/ssl/cert.pem")


def main() -> None:
    # The bundled interpreter ignores Python's environment variables, but the systemd unit relies on this one.
    if os.environ.get("PYTHONFAULTHANDLER") and sys.stderr is not None:
        faulthandler.enable()
    if "SSL_CERT_FILE" not in os.environ and (bundle := next(filter(os.path.exists, CA_BUNDLES), None)):
        # The second variable tells `exec` and `crontab` not to pass the first on to their commands.
        os.environ.update(SSL_CERT_FILE=bundle, _WHEELSCHED_SET_SSL_CERT_FILE="1")
    match sys.argv[1:]:
        case ["-P", "-m", module, *arguments] | ["-m", module, *arguments] if module.startswith("wheelsched."):
            sys.argv[1:] = arguments
        case _:
            module = "wheelsched.cli"
    runpy.run_module(module, run_name="__main__", alter_sys=True)


main()

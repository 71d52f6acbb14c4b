"""Works under a lock, in steps of one second. Exits with 1 if the lock is held, and with 75 if it is lost."""

import argparse
import os
import signal
import sys
from pathlib import Path

import grpc

from locks import Held, Lease, Locks, Lost


def work(lease: Lease, steps: int) -> None:
    for step in range(1, steps + 1):
        lease.check()
        print(f"step {step} of {steps} with fencing token {lease.fencing_token}", flush=True)
        lease.lost.wait(1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="the lock")
    parser.add_argument("--steps", type=int, default=60, help="seconds of work")
    parser.add_argument("--ttl", type=float, default=10, help="seconds that the lease lasts without a renewal")
    parser.add_argument("--wait", type=float, default=0, help="seconds to wait for a held lock")
    server = os.getenv("REDLOCKD_SERVER", "http://127.0.0.1:50051")
    parser.add_argument("--server", default=server, help="the proxies' URLs, separated by commas")
    parser.add_argument("--ca-file", default=os.getenv("REDLOCKD_CA_FILE"), help="the CA of https:// proxies")
    parser.add_argument("--token-file", default=os.getenv("REDLOCKD_TOKEN_FILE"), help="a file with a bearer token")
    args = parser.parse_args()

    # SIGTERM then releases the lock, as Ctrl-C does.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        token = Path(args.token_file).read_text().strip() if args.token_file else None
        with (
            Locks(args.server.split(","), args.ca_file, token) as locks,
            locks.hold(args.name, args.ttl, args.wait) as lease,
        ):
            work(lease, args.steps)
    except Held as error:
        return fail(1, error)
    except Lost as error:
        return fail(75, error)
    except KeyboardInterrupt:
        return fail(130, "interrupted")
    except grpc.RpcError as error:
        return fail(2, f"{error.code().name}: {error.details()}")
    except (OSError, ValueError) as error:
        return fail(2, error)
    print("done")
    return 0


def fail(exit_code: int, cause: object) -> int:
    print(cause, file=sys.stderr)
    return exit_code


if __name__ == "__main__":
    sys.exit(main())

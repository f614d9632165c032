"""A gRPC client that resolves services through xDS. GRPC_XDS_BOOTSTRAP_CONFIG holds its configuration.

For each input line `NAME COUNT`, it calls xds:///NAME that many times, or until a call fails. It then prints one JSON
object that counts the calls by the backend that answered, or by `status CODE` for a failure.
"""

import collections
import functools
import json
import sys

import grpc


@functools.cache
def channel(name):
    return grpc.insecure_channel(f"xds:///{name}")


for line in sys.stdin:
    name, count = line.split()
    check = channel(name).unary_unary("/grpc.health.v1.Health/Check")
    results = collections.Counter()
    try:
        for _ in range(int(count)):
            _, call = check.with_call(b"", timeout=10)
            results[dict(call.trailing_metadata())["backend"]] += 1
    except grpc.RpcError as error:
        results[f"status {error.code().value[0]}"] += 1
        print(error.details(), file=sys.stderr, flush=True)
    print(json.dumps(results), flush=True)

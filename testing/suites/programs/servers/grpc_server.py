"""Responds with its name and the fencing token of the call."""

import os
from concurrent.futures import ThreadPoolExecutor

import grpc


def describe(_request: bytes, context: grpc.ServicerContext) -> bytes:
    epoch = dict(context.invocation_metadata()).get("funk-epoch", 0)
    return f"{os.environ['NAME']} {epoch}".encode()


service = grpc.method_handlers_generic_handler("check.Owner", {"Describe": grpc.unary_unary_rpc_method_handler(describe)})
server = grpc.server(ThreadPoolExecutor(4), [service])
server.add_insecure_port(f"127.0.0.1:{os.environ['PORT']}")
server.start()
server.wait_for_termination()

"""Typed stubs of the gRPC API, such as `jobs_pb2` and `jobs_pb2_grpc`, and the module `calls` to use them with.

The stubs are generated when the wheel is built, and need the extra `grpc`. See docs/reference/api.md.
"""

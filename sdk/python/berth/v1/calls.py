"""What every gRPC client needs: a channel to the masters, idempotency keys, and the details of errors."""

from __future__ import annotations

import io
import os
import socket
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, cast

try:
    import grpc
    import grpc.aio
    from google.protobuf import any_pb2
except ImportError as error:
    raise ImportError(f"{error}. hint: install Berth's package with its extra `grpc`") from error

from . import error_pb2

__all__ = ["connect", "connect_async", "error_info", "new_key"]

_CHANNEL_OPTIONS = (
    # Listings grow with the cluster.
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_reconnect_backoff_ms", 2_000),
    # Without pings, a stream from a master whose machine has died stays silent for ever.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.http2.ping_timeout_ms", 10_000),
    ("grpc.http2.max_pings_without_data", 0),
    # An error with many invalid fields exceeds the default of 8 KiB.
    ("grpc.max_metadata_size", 1 << 20),
    # As the command line, which ignores `http_proxy`.
    ("grpc.enable_http_proxy", 0),
)
_STATUS_DETAILS_FIELD = 3
_LENGTH_DELIMITED = 2


def connect(addresses: str | None = None, tls_dir: str | os.PathLike[str] | None = None) -> grpc.Channel:
    """A channel to the first master that answers. If that one fails, the next call goes to another.

    `addresses` is `HOST:PORT,…` or `unix:PATH`, and `tls_dir` has `ca.pem` and `identity.pem`. They default to
    BERTH_ADDR and BERTH_TLS_DIR. Without a directory the channel is not encrypted, which suits only a local master.
    """
    return cast("grpc.Channel", _open_channel(grpc, addresses, tls_dir))


def connect_async(addresses: str | None = None, tls_dir: str | os.PathLike[str] | None = None) -> grpc.aio.Channel:
    """Like `connect`, for asyncio. Call it in the event loop that uses the channel."""
    return cast("grpc.aio.Channel", _open_channel(grpc.aio, addresses, tls_dir))


def _open_channel(library: ModuleType, addresses: str | None, tls_dir: str | os.PathLike[str] | None) -> object:
    addresses = addresses or os.environ.get("BERTH_ADDR", "")
    if addresses.startswith("unix:"):
        # By default the authority is the escaped path, which is no valid host name.
        return library.insecure_channel(addresses, [*_CHANNEL_OPTIONS, ("grpc.default_authority", "localhost")])
    # Every master's certificate has this name.
    options = [*_CHANNEL_OPTIONS, ("grpc.default_authority", "master.berth")]
    tls_dir = tls_dir or os.environ.get("BERTH_TLS_DIR")
    if not tls_dir:
        return library.insecure_channel(_target(addresses), options)
    directory = Path(tls_dir).expanduser()
    identity = (directory / "identity.pem").read_bytes()
    credentials = grpc.ssl_channel_credentials((directory / "ca.pem").read_bytes(), identity, identity)
    options.append(("grpc.ssl_target_name_override", "master.berth"))
    return library.secure_channel(_target(addresses), credentials, options)


def _target(addresses: str) -> str:
    """gRPC takes either one name or a list of IP addresses, so several names are resolved here, once."""
    endpoints = []
    for address in addresses.split(","):
        host, _, port = address.strip().rpartition(":")
        if not host or not port.isdigit():
            raise ValueError(f"`{address}` is not HOST:PORT. hint: name the masters in `addresses` or BERTH_ADDR")
        if "," not in addresses:
            return f"dns:///{host}:{port}"
        try:
            found = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM)
        except socket.gaierror:
            # A master that is down may have no name.
            continue
        for family, _, _, _, (ip, *_) in found:
            # A list has one family. gRPC connects to a mapped address over IPv4, also on hosts without IPv6.
            endpoints.append(f"[{ip}]:{port}" if family == socket.AF_INET6 else f"[::ffff:{ip}]:{port}")
    if not endpoints:
        raise OSError(f"no host of `{addresses}` is known. hint: check the names")
    return "ipv6:" + ",".join(endpoints)


def new_key() -> str:
    """An idempotency key, which is a UUIDv7. Make one for each submission, and keep it for the retries."""
    # The low bits of version 4 are random, apart from the variant, which both versions share.
    low_bits = uuid.uuid4().int & ((1 << 76) - 1)
    return str(uuid.UUID(int=(time.time_ns() // 1_000_000) << 80 | 7 << 76 | low_bits))


def error_info(error: grpc.RpcError) -> error_pb2.ErrorInfo:
    """The reason, hint and invalid fields of a failed call. All are empty for gRPC's own errors, such as a lost connection."""
    info = error_pb2.ErrorInfo()
    metadata: Any = error.trailing_metadata() or ()
    for name, value in metadata:
        if name == "grpc-status-details-bin":
            for detail in _status_details(value):
                detail.Unpack(info)
    return info


def _status_details(status: bytes) -> Iterator[any_pb2.Any]:
    """Reads a `google.rpc.Status`. The package grpcio-status does that too, but demands a recent protobuf."""
    stream = io.BytesIO(status)
    while tag := _read_varint(stream):
        value = _read_varint(stream)
        if tag & 7 == _LENGTH_DELIMITED:
            data = stream.read(value)
            if tag >> 3 == _STATUS_DETAILS_FIELD:
                yield any_pb2.Any.FromString(data)


def _read_varint(stream: io.BytesIO) -> int:
    """0 at the end of the stream."""
    value = shift = 0
    while byte := stream.read(1):
        value |= (byte[0] & 0x7F) << shift
        shift += 7
        if byte[0] < 0x80:
            break
    return value

"""Takes a lock as a program in Python would, and says `granted`, or the code of the refusal.

caller.py ADDRESS CA_FILE NAME [--cert FILE --key FILE] [--token TOKEN]
"""

import argparse
from pathlib import Path

import grpc
from google.protobuf import message_factory
from google.protobuf.descriptor_pb2 import FileDescriptorSet
from google.protobuf.descriptor_pool import DescriptorPool

DESCRIPTORS = Path(__file__).parent / "../../../../crates/proto/src/redlock.descriptors"


def main() -> None:
    parser = argparse.ArgumentParser()
    for name in ("address", "ca", "name"):
        parser.add_argument(name)
    for option in ("--cert", "--key", "--token"):
        parser.add_argument(option)
    args = parser.parse_args()

    pool = DescriptorPool()
    for file in FileDescriptorSet.FromString(DESCRIPTORS.read_bytes()).file:
        pool.Add(file)
    method = pool.FindServiceByName("redlock.v1.LockService").FindMethodByName("Acquire")
    request_type = message_factory.GetMessageClass(method.input_type)
    response_type = message_factory.GetMessageClass(method.output_type)

    key, cert = (Path(file).read_bytes() if file else None for file in (args.key, args.cert))
    credentials = grpc.ssl_channel_credentials(Path(args.ca).read_bytes(), key, cert)
    if args.token:
        credentials = grpc.composite_channel_credentials(credentials, grpc.access_token_call_credentials(args.token))
    # A proxy of the environment is not for loopback.
    with grpc.secure_channel(args.address, credentials, options=[("grpc.enable_http_proxy", 0)]) as channel:
        acquire = channel.unary_unary(
            "/redlock.v1.LockService/Acquire",
            request_serializer=request_type.SerializeToString,
            response_deserializer=response_type.FromString,
        )
        try:
            response = acquire(request_type(name=args.name), timeout=60)
        except grpc.RpcError as error:
            print(error.code().name)
        else:
            print(response.WhichOneof("outcome"))


main()

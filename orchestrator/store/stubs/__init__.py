"""gRPC stubs generated from etcd.proto, whose header has the command. Do not edit them."""

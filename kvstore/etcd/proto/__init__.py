"""The messages of etcd's API. `.ci/proto` generates the modules from the .proto files.

May import only `protobuf`.
"""

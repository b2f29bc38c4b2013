"""The order and the refusals of the steps that destroy data or can cost etcd's quorum."""

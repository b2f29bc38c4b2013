"""The leader's control loop: reads observed state, runs the state machines and commits the results to etcd."""

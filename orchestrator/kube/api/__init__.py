"""Access to the Kubernetes API: the client, informers and the work queue."""

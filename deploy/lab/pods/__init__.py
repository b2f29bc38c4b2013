"""Real Kubernetes nodes for the lab: kubelet, containerd and an overlay network, running bgplb's chart and image."""

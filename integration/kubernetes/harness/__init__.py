"""A real Kubernetes control plane, a scheduler and kubelet that run pods as processes, and test utilities."""

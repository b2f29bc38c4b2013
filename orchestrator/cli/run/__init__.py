"""Commands that run a daemon or a step of a pod."""

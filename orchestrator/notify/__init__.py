"""Notifications: detects settled changes of the verdict and of pool owners, and delivers them to receivers."""

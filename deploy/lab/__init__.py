"""The lab: runs the real daemons in a small network of Linux namespaces and injects faults.

A lab host (`Machine`) is a process tree with its own network, PID, mount, UTS and IPC namespaces. Hosts are connected
by bridges in one more namespace, the *fabric*. Nothing is created in the caller's network namespace.

In names and JSON keys, `floor` is the *baseline*: the time that BIRD and BFD alone need to withdraw a route after a
fault. README.md lists the modules.
"""

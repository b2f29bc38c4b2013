#!/bin/sh
# PID 1 of the arm64 guest. Each line on the console is a script in base64; its output ends with its exit code.
set -e
export PATH=/usr/sbin:/usr/bin:/usr/lib/bgplb/bin HOME=/root LC_ALL=C.UTF-8
if [ "$1" != moved ]; then
    # The hosts call pivot_root, which refuses the initramfs's own mount.
    busybox mount -o bind / /tmp
    cd /tmp
    busybox mount -o move . /
    exec chroot . /init moved
fi
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t devtmpfs dev /dev
mount -t tmpfs run /run
stty -echo
set +e
while printf '\n@exit %s\n' $? && read -r line; do
    sh -ec "$(echo "$line" | base64 -d)" </dev/null
done

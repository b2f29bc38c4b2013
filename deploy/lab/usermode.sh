#!/bin/sh
# Init of the guest kernel: mounts the host's files under an in-memory overlay, runs the job and powers off.
#
# BGPLB_RESULTS: the only persistent directory; holds the script `job`. BGPLB_FOLDER: the job's working directory.
export PATH="$BGPLB_PATH" HOME=/root LC_ALL=C.UTF-8
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t tmpfs -o mode=0755,size=75% memory /mnt
mkdir /mnt/files /mnt/upper /mnt/work /mnt/root
mount -t hostfs -o / files /mnt/files
mount -t overlay -o lowerdir=/mnt/files,upperdir=/mnt/upper,workdir=/mnt/work files /mnt/root
cd /mnt/root || exit 1
mount -t devtmpfs dev dev
mount -t proc proc proc
mount -t sysfs sys sys
mount -t tmpfs -o mode=0755 run run
mkdir -p "./$BGPLB_RESULTS"
mount -t hostfs -o "$BGPLB_RESULTS" results "./$BGPLB_RESULTS"
pivot_root . mnt
mkdir -p /dev/pts /dev/shm /dev/net /run/netns
mount -t devpts pts /dev/pts
mount -t tmpfs shm /dev/shm
[ -e /dev/net/tun ] || mknod /dev/net/tun c 10 200
ln -sfn /proc/self/fd /dev/fd
for each in 0:stdin 1:stdout 2:stderr; do ln -sfn "/proc/self/fd/${each%:*}" "/dev/${each#*:}"; done
ip link set lo up
# While wireguard-go closes a socket, one thread spins on recvmsg until another has run. On virtual time nothing preempts
# the first, so now and then the whole kernel would hang. Make it fail at once instead: this kernel has WireGuard.
printf '#!/bin/sh\necho "wireguard-go cannot run in this kernel" >&2\nexit 1\n' >/run/no-wireguard-go
chmod +x /run/no-wireguard-go
mount --bind /run/no-wireguard-go "$(command -v wireguard-go)"
BGPLB_LAB_WIREGUARD_GO="$(command -v wireguard-go)"
export BGPLB_LAB_WIREGUARD_GO
cd "$BGPLB_FOLDER" || exit 1
sh "$BGPLB_RESULTS/job" >"$BGPLB_RESULTS/said" 2>&1 </dev/null
echo $? >"$BGPLB_RESULTS/code"
python3 -I -S -c 'import ctypes, os; os.sync(); ctypes.CDLL(None).reboot(0x4321FEDC)'

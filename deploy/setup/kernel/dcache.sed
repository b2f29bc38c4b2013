# An edit of fs/dcache.c. Reaping a threaded process can spin on an entry of /proc that one of its threads is still
# releasing. On virtual time no timer tick ends that spin, and the kernel hangs. Sleep for a tick instead.
/^void shrink_dcache_parent(/,/^}/ s/data\.victim = NULL;/schedule_timeout_uninterruptible(1); &/

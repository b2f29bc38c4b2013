"""Stable keys for faults and operator actions, so that renaming one does not change what any seed runs.

A step's key orders it in random draws and seeds its random generator. The key is the step's name unless it is listed
here. When you rename a step, add its previous name.
"""

SEED_KEYS = {
    "clock_step": "clock_set",
    "create_with_route_conflict": "create_in_the_way",
    "disk_stall": "disk_stops",
    "edge_state_lost": "forget",
    "etcd_election": "etcd_elects",
    "flush_routes": "flush",
    "forwarding_blackhole": "forwards_nothing",
    "gateway_inbound_cut": "deaf_gateway",
    "hand_over_prefixes": "bequeath",
    "lease_expiry": "lease_ends",
    "recreate": "make_anew",
    "reinstall_server": "wipe",
    "restore_server_backup": "rebuild",
    "simultaneous_power_cut": "dark",
    "staggered_power_cut": "power_cut_of_all",
    "store_requests_lost": "store_void",
    "store_responses_lost": "store_mute",
    "take_over_prefixes": "inherit",
    "toggle_edge_membership": "leave_out_edge",
    "toggle_gateway_membership": "leave_out_gateway",
    "watch_events_delayed": "store_late",
    "watch_events_lost": "store_deaf",
}


def seed_key(kind: str) -> str:
    return SEED_KEYS.get(kind, kind)

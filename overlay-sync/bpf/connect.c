// Replaces a VIP by one of its backends when a process of a container connects with TCP. All other calls stay as they are, and
// their packets reach the balancer.
#include "common.h"

#define ALLOW 1
#define NETWORKS_MAX 8
#define BACKENDS_MAX 254

enum { TRANSLATED, WITHOUT_MEMORY };

// The container of a control group.
struct client {
    __u64 namespace; // its cookie, or 0 if the kernel does not tell it
    struct place own[NETWORKS_MAX];
};

// A backend differs from its VIP only in the last word. One value holds all, so a change is atomic.
struct service {
    __u32 turn, count;
    __be32 backends[BACKENDS_MAX];
};

// The destination that a socket has asked for. The map passes from one run of the agent to the next, so its layout must stay.
struct peer {
    struct place vip;
    __be32 backend;
};

MAP(ndb_clients, CGROUP_STORAGE, 0, 0, __u64, struct client);
MAP(ndb_services, HASH, BPF_F_NO_PREALLOC, 8192, struct place, struct service);
MAP(ndb_peers, SK_STORAGE, BPF_F_NO_PREALLOC, 0, int, struct peer);
// The network namespace of the agent. Each program refers to the map, so that the next agent recognises it.
MAP(ndb_owner, ARRAY, 0, 1, __u32, __u64);

INLINE int is_tcp(struct bpf_sock_addr *call) {
    __u32 first = 0;
    return call->protocol == IPPROTO_TCP && bpf_map_lookup_elem(&ndb_owner, &first);
}

// The verifier accepts only single words of the context.
#define READ(field) ((struct address){{WORD(field, 0), WORD(field, 1), WORD(field, 2), WORD(field, 3)}})
#define WORD(field, at) (*(volatile __be32 *)&(field)[at])

// Returns the last word of the address to connect to. `from` is the address that the socket is bound to.
INLINE __be32 choose(struct bpf_sock_addr *call, const struct address *from, const struct address *to) {
    struct client *client = bpf_get_local_storage(&ndb_clients, 0);
    if (call->sk->bound_dev_if || (client->namespace && client->namespace != bpf_get_netns_cookie(call))) return to->words[3];
    // With a port of its own, the connections of a socket to two VIPs could get the same addresses.
    if (call->sk->src_port) return to->words[3];
    int is_bound = from->words[3] || (!is_mapped(from) && (from->words[0] | from->words[1] | from->words[2]));
#pragma unroll
    for (int at = 0; at < NETWORKS_MAX; at++) {
        struct place vip = {client->own[at].vni, *to};
        if (!vip.vni) break;
        if (is_bound && !are_equal(from, &client->own[at].address)) continue;
        struct service *service = bpf_map_lookup_elem(&ndb_services, &vip);
        if (!service) continue;
        // Linux 5.10 has no atomic addition with a result. Two calls at the same moment may choose the same backend.
        __u64 slot = service->turn++ % service->count;
        asm volatile("" : "+r"(slot));
        struct peer *peer = bpf_sk_storage_get(&ndb_peers, call->sk, 0, BPF_SK_STORAGE_GET_F_CREATE);
        // On some architectures the kernel never has memory here, and a small net.core.optmem_max has the same effect.
        if (!peer) count(WITHOUT_MEMORY);
        if (!peer || slot >= BACKENDS_MAX) break;
        *peer = (struct peer){vip, service->backends[slot]};
        count(TRANSLATED);
        return peer->backend;
    }
    return to->words[3];
}

SEC("cgroup/connect4") int ndb_connect4(struct bpf_sock_addr *call) {
    if (!is_tcp(call)) return ALLOW;
    struct address from = mapped(call->sk->src_ip4), to = mapped(call->user_ip4);
    call->user_ip4 = choose(call, &from, &to);
    return ALLOW;
}

SEC("cgroup/connect6") int ndb_connect6(struct bpf_sock_addr *call) {
    if (!is_tcp(call)) return ALLOW;
    struct bpf_sock *socket = call->sk;
    struct address from = READ(socket->src_ip6), to = READ(call->user_ip6);
    call->user_ip6[3] = choose(call, &from, &to);
    return ALLOW;
}

// Returns the last word of the address that `getpeername` reports.
INLINE __be32 original(struct bpf_sock_addr *call, const struct address *actual) {
    struct peer *peer = bpf_sk_storage_get(&ndb_peers, call->sk, 0, 0);
    if (!peer) return actual->words[3];
    // After a failed attempt, the socket may have connected elsewhere.
    struct address backend = peer->vip.address;
    backend.words[3] = peer->backend;
    return are_equal(&backend, actual) ? peer->vip.address.words[3] : actual->words[3];
}

SEC("cgroup/getpeername4") int ndb_peer4(struct bpf_sock_addr *call) {
    struct address actual = mapped(call->user_ip4);
    if (is_tcp(call)) call->user_ip4 = original(call, &actual);
    return ALLOW;
}

SEC("cgroup/getpeername6") int ndb_peer6(struct bpf_sock_addr *call) {
    struct address actual = READ(call->user_ip6);
    if (is_tcp(call)) call->user_ip6[3] = original(call, &actual);
    return ALLOW;
}

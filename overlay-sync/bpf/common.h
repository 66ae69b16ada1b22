// What both objects share. src/kernel/fast_path/maps.rs has the same layouts.
#include <linux/bpf.h>
#include <linux/in.h>
#include <bpf/bpf_endian.h>
#include <bpf/bpf_helpers.h>

#define INLINE static __always_inline

#define MAP(name, kind, flags, entries, Key, Value) \
    struct { \
        __uint(type, BPF_MAP_TYPE_##kind); \
        __uint(map_flags, flags); \
        __uint(max_entries, entries); \
        __type(key, Key); \
        __type(value, Value); \
    } name SEC(".maps")

// An IPv6 address, or an IPv4 address that is mapped to one.
struct address {
    __be32 words[4];
};

// An address with the VNI of a segment.
struct place {
    __u32 vni;
    struct address address;
};

MAP(ndb_counts, PERCPU_ARRAY, 0, 2, __u32, __u64);

INLINE void count(__u32 counter) {
    __u64 *value = bpf_map_lookup_elem(&ndb_counts, &counter);
    if (value) *value += 1;
}

INLINE struct address mapped(__be32 ip) {
    return (struct address){{0, 0, bpf_htonl(0xffff), ip}};
}

INLINE int is_mapped(const struct address *ip) {
    return !(ip->words[0] | ip->words[1]) && ip->words[2] == bpf_htonl(0xffff);
}

INLINE int are_equal(const struct address *one, const struct address *other) {
    __be32 difference = 0;
#pragma unroll
    for (int at = 0; at < 4; at++) difference |= one->words[at] ^ other->words[at];
    return !difference;
}

char terms[] SEC("license") = "Apache-2.0";

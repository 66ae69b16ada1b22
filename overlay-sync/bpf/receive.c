// Takes VXLAN packets of established TCP connections from the interface of the host, or from the WireGuard device, straight into their
// containers. A packet in doubt stays unchanged, and takes the ordinary path.
//
// Each of the two gets its own copy of the maps, so a clear packet never finds a container of an encrypted network. The parameter `link`
// is the size of the header before the outer IP header. WireGuard has none.
//
// A program can only redirect into the namespace of a veth's peer. So `ndb_receive` leads through a further pair into the namespace of
// the network, and `ndb_deliver` there leads through the container's port. The mark of the packet names that port.
//
// No program writes through a pointer into the packet. The kernel would then copy each cloned packet of the host first.
#include "common.h"
#include <linux/errno.h>
#include <linux/if_ether.h>
#include <linux/if_packet.h>
#include <linux/ip.h>
#include <linux/ipv6.h>
#include <linux/pkt_cls.h>
#include <linux/tcp.h>
#include <linux/udp.h>

// Leaves the packet to the next filter.
#define PASS TC_ACT_UNSPEC

// Flags of `bpf_skb_adjust_room` that older kernels refuse before they change anything.
#define DECAP_L3_IPV4 (1 << 7)
#define DECAP_L3_IPV6 (1 << 8)
#define DECAP_L4_UDP (1 << 10)

#define VXLAN_FLAGS 0x08000000
#define FRAGMENT 0x3fff
#define ECN 3

// Hop limit of the packets that a member lets its containers send to the port. See src/kernel/firewall/tunnels.rs.
#define UNTRUSTED 24

// A period has 4,096 ticks: 4 to 41 s. A bridge forgets an address after 300 s.
#define PERIOD_BITS 12

enum { FAST, ORDINARY };

struct tunnel {
    struct address local;
    __be16 port, unused;
};

struct container {
    __u32 link, port; // indices in the namespaces of the host and of the network
    struct address mask;
    __u16 mac[3], unused;
};

struct sender {
    __u32 vni;
    __u16 mac[3], unused;
};

// The headers between the outer and the inner IP header.
struct vxlan {
    struct udphdr udp;
    __be32 flags, vni;
    __u16 to[3], from[3];
    __be16 protocol;
} __attribute__((packed, aligned(2)));

// The fields of an IP header of either version.
struct header {
    struct address from, to;
    __u32 payload; // bytes after the header
    __u8 ecn;
};

MAP(ndb_tunnel, ARRAY, 0, 1, __u32, struct tunnel);
MAP(ndb_members, HASH, BPF_F_NO_PREALLOC, 65536, struct place, __u32);
MAP(ndb_ports, HASH, BPF_F_NO_PREALLOC, 16384, struct place, struct container);
// The period in which the bridge has last seen a frame of a sender.
MAP(ndb_learned, LRU_HASH, 0, 16384, struct sender, __u64);

#define DATA(skb) ((void *)(long)*(volatile __u32 *)&(skb)->data)
#define END(skb) ((void *)(long)*(volatile __u32 *)&(skb)->data_end)
#define IP_SIZE(is_v6) ((is_v6) ? sizeof(struct ipv6hdr) : sizeof(struct iphdr))

// The sum of the Internet checksum (RFC 1071), before it is folded.
INLINE __u64 sum(const void *start, int bytes) {
    __u64 total = 0;
#pragma unroll
    for (int at = 0; at < bytes / 2; at++) total += ((const __u16 *)start)[at];
    return total;
}

INLINE __u16 fold(__u64 total) {
    total = (total & 0xffff) + (total >> 16);
    return (total & 0xffff) + (total >> 16);
}

INLINE __u64 pseudo_sum(const void *ip, int is_v6, __u8 protocol, __u32 payload) {
    __u64 addresses = is_v6 ? sum(&((struct ipv6hdr *)ip)->saddr, 32) : sum(&((struct iphdr *)ip)->saddr, 8);
    return addresses + bpf_htons(protocol) + bpf_htons(payload);
}

// Returns true for the header of a whole packet of a protocol, without options.
INLINE int is_plain(const void *ip, int is_v6, __u8 protocol) {
    const struct iphdr *v4 = ip;
    if (is_v6) return *(__u8 *)ip >> 4 == 6 && ((struct ipv6hdr *)ip)->nexthdr == protocol;
    return v4->protocol == protocol && *(__u8 *)ip == 0x45 && !(v4->frag_off & bpf_htons(FRAGMENT));
}

// Returns false if the checksum of the header is wrong.
INLINE int read_header(const void *ip, int is_v6, struct header *header) {
    const struct iphdr *v4 = ip;
    const struct ipv6hdr *v6 = ip;
    if (is_v6) {
        *header = (struct header){*(struct address *)&v6->saddr, *(struct address *)&v6->daddr, bpf_ntohs(v6->payload_len)};
        header->ecn = ((__u8 *)ip)[1] >> 4 & ECN;
        return !is_mapped(&header->from) && !is_mapped(&header->to);
    }
    *header = (struct header){mapped(v4->saddr), mapped(v4->daddr), bpf_ntohs(v4->tot_len) - sizeof *v4, v4->tos & ECN};
    return fold(sum(ip, sizeof *v4)) == 0xffff;
}

// Returns true if the bridge has seen a frame of the sender lately. If it forgot the address, it would send the replies to all ports.
INLINE int is_learned(__u32 vni, const struct vxlan *vxlan) {
    struct sender sender = {vni, {vxlan->from[0], vxlan->from[1], vxlan->from[2]}};
    __u64 period = bpf_jiffies64() >> PERIOD_BITS, *last = bpf_map_lookup_elem(&ndb_learned, &sender);
    if (last && *last == period) return 1;
    bpf_map_update_elem(&ndb_learned, &sender, &period, BPF_ANY);
    return 0;
}

// Returns the container of a packet, if nothing speaks against the fast path.
INLINE struct container *check(struct __sk_buff *skb, const struct tunnel *tunnel, int link, int is_outer_v6, int is_inner_v6) {
    void *outer_ip = DATA(skb) + link;
    struct vxlan *vxlan = outer_ip + IP_SIZE(is_outer_v6);
    void *inner_ip = vxlan + 1;
    struct tcphdr *tcp = inner_ip + IP_SIZE(is_inner_v6);
    if ((void *)(tcp + 1) > END(skb) || !is_plain(inner_ip, is_inner_v6, IPPROTO_TCP) || tcp->syn) return NULL;
    if (vxlan->flags != bpf_htonl(VXLAN_FLAGS) || vxlan->vni & bpf_htonl(0xff) || *(__u8 *)vxlan->from & 1) return NULL;
    if (!(vxlan->from[0] | vxlan->from[1] | vxlan->from[2])) return NULL;

    struct header outer, inner;
    if (!read_header(outer_ip, is_outer_v6, &outer) || !read_header(inner_ip, is_inner_v6, &inner)) return NULL;
    if ((is_outer_v6 ? ((struct ipv6hdr *)outer_ip)->hop_limit : ((struct iphdr *)outer_ip)->ttl) <= UNTRUSTED) return NULL;
    __u32 length = skb->len - link - IP_SIZE(is_outer_v6);
    if (outer.payload != length || bpf_ntohs(vxlan->udp.len) != length) return NULL;
    if (inner.payload != length - sizeof *vxlan - IP_SIZE(is_inner_v6) || tcp->doff < 5 || tcp->doff * 4 > inner.payload) return NULL;
    // The VXLAN device passes a sign of congestion on to the inner header (RFC 6040).
    if ((outer.ecn && outer.ecn != inner.ecn) || !are_equal(&outer.to, &tunnel->local)) return NULL;

    struct place place = {bpf_ntohl(vxlan->vni) >> 8, outer.from};
    if (!bpf_map_lookup_elem(&ndb_members, &place)) return NULL;
    place.address = inner.to;
    struct container *to = bpf_map_lookup_elem(&ndb_ports, &place);
    if (!to || (to->mac[0] ^ vxlan->to[0]) | (to->mac[1] ^ vxlan->to[1]) | (to->mac[2] ^ vxlan->to[2])) return NULL;
    // The rules of the network must see the clients of published ports, which are outside of the subnet.
    __be32 outside = 0;
#pragma unroll
    for (int at = 0; at < 4; at++) outside |= (inner.from.words[at] ^ inner.to.words[at]) & to->mask.words[at];
    if (outside) return NULL;

    // The container verifies the checksum of TCP. If that is right, the segment sums to the complement of its pseudo header, so
    // the headers suffice for the checksum of UDP. Merged packets were verified before.
    if (!vxlan->udp.check && is_outer_v6) return NULL;
    if (vxlan->udp.check && !skb->gso_size) {
        __u64 total = pseudo_sum(outer_ip, is_outer_v6, IPPROTO_UDP, length) + sum(vxlan, sizeof *vxlan);
        if (is_inner_v6) total += sum(inner_ip, sizeof(struct ipv6hdr));
        total += (__u16)~fold(pseudo_sum(inner_ip, is_inner_v6, IPPROTO_TCP, inner.payload));
        if (fold(total) != 0xffff) return NULL;
    }
    return is_learned(place.vni, vxlan) ? to : NULL;
}

INLINE int unwrap(struct __sk_buff *skb, const struct tunnel *tunnel, int link, int is_outer_v6, int is_inner_v6) {
    struct container *to = check(skb, tunnel, link, is_outer_v6, is_inner_v6);
    struct vxlan *vxlan = DATA(skb) + link + IP_SIZE(is_outer_v6);
    if (!to || (void *)(vxlan + 1) > END(skb)) return PASS;
    __u16 frame[] = {to->mac[0], to->mac[1], to->mac[2], vxlan->from[0], vxlan->from[1], vxlan->from[2], vxlan->protocol};
    int room = -(int)(IP_SIZE(is_outer_v6) + sizeof *vxlan);
    __u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO;
    if (is_outer_v6 != is_inner_v6) flags |= is_inner_v6 ? DECAP_L3_IPV6 : DECAP_L3_IPV4;
    // Without the last flag a merged packet keeps the marks of its tunnel, which only matters to a container that passes it on.
    long error = skb->gso_size ? bpf_skb_adjust_room(skb, room, BPF_ADJ_ROOM_MAC, flags | DECAP_L4_UDP) : -EINVAL;
    if (error == -EINVAL) error = bpf_skb_adjust_room(skb, room, BPF_ADJ_ROOM_MAC, flags);
    if (error) return PASS;
    if (!link && bpf_skb_change_head(skb, ETH_HLEN, 0)) return TC_ACT_SHOT;
    if (bpf_skb_store_bytes(skb, 0, frame, sizeof frame, 0)) return TC_ACT_SHOT;
    skb->mark = to->port;
    return bpf_redirect_peer(to->link, 0);
}

// Makes the first bytes of a packet readable. Some cards leave even headers in separate pages.
INLINE void pull(struct __sk_buff *skb, __u32 bytes) {
    if (DATA(skb) + bytes > END(skb)) bpf_skb_pull_data(skb, skb->len < bytes ? skb->len : bytes);
}

INLINE int receive(struct __sk_buff *skb, int link, int is_v6) {
    pull(skb, link + IP_SIZE(is_v6) + sizeof(struct udphdr));
    void *ip = DATA(skb) + link;
    struct vxlan *vxlan = ip + IP_SIZE(is_v6);
    if ((void *)(&vxlan->udp + 1) > END(skb) || !is_plain(ip, is_v6, IPPROTO_UDP)) return PASS;
    __u32 first = 0;
    struct tunnel *tunnel = bpf_map_lookup_elem(&ndb_tunnel, &first);
    if (!tunnel || vxlan->udp.dest != tunnel->port || skb->pkt_type != PACKET_HOST || skb->vlan_present) return PASS;

    pull(skb, link + IP_SIZE(is_v6) + sizeof *vxlan + sizeof(struct ipv6hdr) + sizeof(struct tcphdr));
    vxlan = DATA(skb) + link + IP_SIZE(is_v6);
    int verdict = PASS;
    // A mark is meant for rules of the host.
    if ((void *)(vxlan + 1) <= END(skb) && !skb->mark) {
        if (vxlan->protocol == bpf_htons(ETH_P_IP)) verdict = unwrap(skb, tunnel, link, is_v6, 0);
        else if (vxlan->protocol == bpf_htons(ETH_P_IPV6)) verdict = unwrap(skb, tunnel, link, is_v6, 1);
    }
    count(verdict == PASS ? ORDINARY : FAST);
    return verdict;
}

SEC("classifier") int ndb_receive(struct __sk_buff *skb) {
    if (skb->protocol == bpf_htons(ETH_P_IP)) return receive(skb, ETH_HLEN, 0);
    return skb->protocol == bpf_htons(ETH_P_IPV6) ? receive(skb, ETH_HLEN, 1) : PASS;
}

SEC("classifier") int ndb_receive_wg(struct __sk_buff *skb) {
    if (skb->protocol == bpf_htons(ETH_P_IP)) return receive(skb, 0, 0);
    return skb->protocol == bpf_htons(ETH_P_IPV6) ? receive(skb, 0, 1) : PASS;
}

SEC("classifier") int ndb_deliver(struct __sk_buff *skb) {
    // A packet that the host sends through the pair loses its mark.
    __u32 port = skb->mark;
    if (!port) return TC_ACT_SHOT;
    skb->mark = 0;
    return bpf_redirect_peer(port, 0);
}

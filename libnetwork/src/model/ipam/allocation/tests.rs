use proptest::prelude::*;

use super::*;
use crate::model::ipam::history::Freed;
use crate::model::ipam::leases::Lease;
use crate::model::ipam::leases::tests::{host, lease};
use crate::model::ipam::pool::tests::TestPool;
use crate::model::networks::options::tests::options;
use crate::model::networks::tests::name;

/// Knowledge of host 1 in a cluster of two hosts.
struct Rig {
    pool: TestPool,
    layout: Layout,
    vips: BTreeMap<u32, String>,
    history: History,
    reach: Reach,
    asker: Asker,
    holders: BTreeMap<u32, Asker>,
    clock: LamportTime,
}

impl Rig {
    fn new(subnet: &str, flags: &str, is_sequential: bool) -> Self {
        let pool = TestPool::new(subnet);
        Self {
            layout: Layout::new(pool.subnets, &options(flags), is_sequential),
            pool,
            vips: BTreeMap::new(),
            history: History::default(),
            asker: Asker::Unknown,
            holders: BTreeMap::new(),
            clock: LamportTime::default(),
            reach: Reach {
                live: [host(1), host(2)].into(),
                are_all_up: true,
            },
        }
    }

    fn get(&self) -> Allocation<'_> {
        Allocation {
            pool: self.pool.get(),
            layout: &self.layout,
            vips: &self.vips,
            freed: &[],
            history: &self.history,
            asker: &self.asker,
            reuses: false,
        }
    }

    /// Starts a container that its engine does not name.
    fn run(&mut self) -> Option<u32> {
        self.ask(Asker::Unknown)
    }

    fn named(&mut self, name: &str) -> u32 {
        self.ask(Asker::Container(name.to_owned())).unwrap()
    }

    /// Takes an address while the other host accepts every request.
    fn ask(&mut self, asker: Asker) -> Option<u32> {
        self.asker = asker;
        let offset = self.take(false).or_else(|| self.take(true))?;
        assert_eq!(self.pool.endpoints.insert(offset, true), None);
        self.history.freed.remove(&offset);
        self.holders.insert(offset, self.asker.clone());
        Some(offset)
    }

    fn take(&mut self, reuses: bool) -> Option<u32> {
        let none = BTreeSet::new();
        Some(loop {
            let it = Allocation {
                reuses,
                ..self.get()
            };
            let preferred = it
                .patience()
                .and_then(|_| it.next_preferred(&self.reach, &none));
            let block = match preferred.or_else(|| it.next_own().map(FixedAddress::Own)) {
                Some(FixedAddress::Own(offset)) => break offset,
                Some(FixedAddress::Request(single)) => single,
                None => it
                    .next_block(&self.reach.live, &none)
                    .or_else(|| it.next_single(&self.reach, &none))?,
            };
            self.pool.grant(Lease {
                block,
                ..lease(1, 1, 0, 1)
            });
            if block.is_single() {
                break block.offsets().start;
            }
        })
    }

    fn release(&mut self, offset: u32) {
        self.pool.endpoints.remove(&offset);
        self.pool.granted.remove(&Block::single(offset));
        self.pool
            .leases
            .retain(|it| it.block != Block::single(offset));
        self.clock.0 += 1;
        let holder = self.holders.remove(&offset);
        let freed = Freed {
            time: self.pool.now,
            order: self.clock,
            holder: holder.and_then(|it| it.name().map(str::to_owned)),
        };
        self.history.freed.insert(offset, freed);
    }

    fn run_all(&mut self) -> Vec<u32> {
        std::iter::from_fn(|| self.run()).collect()
    }

    fn vip(&mut self, service: &str) -> Option<u32> {
        let offset = self.get().next_vip(&name(service), 1, &self.reach)?;
        assert_eq!(self.vips.insert(offset, service.to_owned()), None);
        Some(offset)
    }

    fn fixed(&self, ip: &str) -> Result<FixedAddress, String> {
        let fixed = self.get().fixed(ip.parse().unwrap());
        fixed.map_err(|error| error.to_string())
    }
}

#[test]
fn any_unused_address_can_be_fixed() {
    let flags = "range=10.0.0.16/28 gateway=10.0.0.100 router=10.0.0.17";
    let mut rig = Rig::new("10.0.0.0/24", flags, true);
    rig.vips.insert(250, "web".to_owned());
    for offset in [1, 2, 16, 240, 254] {
        let request = FixedAddress::Request(Block::single(offset));
        assert_eq!(rig.fixed(&format!("10.0.0.{offset}")), Ok(request));
    }
    for (ip, error) in [
        ("10.0.0.0", "the network address"),
        ("10.0.0.255", "the broadcast address"),
        ("10.0.0.100", "it is the gateway"),
        ("10.0.0.17", "auxiliary address \"router\""),
        ("10.0.0.250", "service web has the VIP 10.0.0.250"),
    ] {
        let refused = rig.fixed(ip).unwrap_err();
        assert!(refused.contains(error), "{refused}");
    }
}

#[test]
fn sequential_network_gives_out_what_the_bridge_does() {
    for (subnet, flags, expected) in [
        ("10.0.0.0/30", "", vec![2]),
        ("10.0.0.0/30", "gateway=10.0.0.2", vec![1]),
        ("10.0.0.0/29", "a=10.0.0.4", vec![2, 3, 5, 6]),
        ("10.0.0.0/24", "", (2..255).collect()),
        ("10.0.0.0/24", "range=10.0.0.252/30", vec![252, 253, 254]),
        ("10.0.0.0/8", "range=10.0.1.0/31", vec![256, 257]),
    ] {
        let assigned = Rig::new(subnet, flags, true).run_all();
        assert_eq!(assigned, expected, "{subnet} {flags}");
    }
}

#[test]
fn lowest_address_is_not_preferred_while_a_host_is_down() {
    let mut rig = Rig::new("10.0.0.0/24", "", true);
    rig.pool.grant(lease(1, 1, 64, 8));
    assert_eq!(rig.run(), Some(2));
    rig.reach.are_all_up = false;
    assert_eq!(rig.run(), Some(64));
}

#[test]
fn freed_address_returns_only_to_its_name() {
    for is_sequential in [false, true] {
        let mut rig = Rig::new("10.0.0.0/24", "", is_sequential);
        let freed = ["a", "b", "c"].map(|name| rig.named(name));
        freed.into_iter().for_each(|offset| rig.release(offset));
        assert!(!freed.contains(&rig.run().unwrap()));
        assert!(!freed.contains(&rig.named("d")));
        rig.pool.now += RESTART_TIME;
        assert_eq!(["a", "b", "c"].map(|name| rig.named(name)), freed);
    }
}

#[test]
fn freed_addresses_come_last_in_the_order_of_their_release_and_fixed_ones_after_them() {
    for is_sequential in [false, true] {
        let mut rig = Rig::new("10.0.0.0/27", "", is_sequential);
        let [fixed, a, b, c] = [(); 4].map(|()| rig.run().unwrap());
        rig.history.fixed.insert(fixed);
        for offset in [fixed, b, c, a] {
            rig.release(offset);
        }
        assert_eq!(rig.run_all()[25..], [b, c, a, fixed]);
    }
}

#[test]
fn address_of_an_ended_lease_of_another_host_is_not_unused_and_does_not_return() {
    let mut rig = Rig::new("10.0.0.0/24", "", true);
    let earlier = rig.named("a");
    rig.release(earlier);
    let ended = [Block::new(0, 8).unwrap(), Block::single(8)];
    rig.history.ended_elsewhere = ended.map(|it| (it, LamportTime(rig.clock.0 + 1))).into();
    assert_eq!(rig.named("a"), 9);
}

#[test]
fn uses_in_an_earlier_network_with_the_id_do_not_count() {
    let mut rig = Rig::new("10.0.0.0/20", "", false);
    let first = [(); 3].map(|()| rig.run().unwrap());
    first.into_iter().for_each(|offset| rig.release(offset));
    rig.history.since = LamportTime(rig.clock.0 + 1);
    assert_eq!([(); 3].map(|()| rig.run().unwrap()), first);
}

#[test]
fn block_with_the_only_unused_addresses_stays_as_the_reserve() {
    let mut rig = Rig::new("10.0.0.0/24", "", false);
    rig.pool.grant(lease(1, 1, 8, 8));
    for offset in [(); 8].map(|()| rig.run().unwrap()).into_iter().skip(1) {
        rig.release(offset);
    }
    assert!(rig.get().needs_block());
    rig.pool.grant(lease(1, 1, 16, 8));
    rig.pool.now += crate::model::ipam::pool::UNUSED_TIME;
    assert_eq!(rig.get().next_release(), None);
}

#[test]
fn agent_leaves_both_ends_of_the_subnet_to_fixed_addresses() {
    let agent = || Asker::Agent("expose".to_owned());
    let mut rig = Rig::new("10.0.0.0/24", "", true);
    assert_eq!([rig.ask(agent()), rig.vip("web")], [239, 238].map(Some));
    rig.release(239);
    assert_eq!(rig.ask(agent()), Some(239));

    // Neither its own block nor its earlier address counts if that is low.
    let mut rig = Rig::new("10.0.0.0/24", "", true);
    rig.pool.grant(lease(1, 1, 0, 8));
    rig.holders.insert(2, agent());
    rig.release(2);
    rig.reach.are_all_up = false;
    assert!(rig.ask(agent()) >= Some(128) && rig.vip("web") >= Some(128));
}

#[test]
fn vip_is_where_no_planned_address_is() {
    let mut rig = Rig::new("10.0.0.0/24", "range=10.0.0.64/26", true);
    assert_eq!(
        [rig.run(), rig.vip("web"), rig.run()],
        [64, 127, 65].map(Some)
    );
    let mut rig = Rig::new("10.0.0.0/20", "", false);
    assert!((3_840..4_095).contains(&rig.vip("web").unwrap()));
}

#[test]
fn vip_is_not_in_the_block_of_a_failed_host() {
    let mut rig = Rig::new("10.0.0.0/28", "range=10.0.0.0/29", true);
    rig.pool.leases.push(lease(1, 3, 0, 8));
    assert_eq!(rig.vip("web"), None);
    rig.reach.live.insert(host(3));
    assert_eq!(rig.vip("web"), Some(7));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn containers_and_services_get_each_address_of_the_range_once(
        (prefix, longer) in (24_u32..=30, 0_u32..=8),
        [start, gateway, auxiliary] in any::<[u32; 3]>(),
        is_sequential in any::<bool>(),
        vips in any::<u64>(),
    ) {
        let (size, range_prefix) = (1_u32 << (32 - prefix), (prefix + longer).min(32));
        let length = 1_u32 << (32 - range_prefix);
        let start = start % size / length * length;
        let [gateway, auxiliary] = [gateway, auxiliary].map(|it| 1 + it % (size - 2));
        let flags = format!("range=10.0.0.{start}/{range_prefix} gateway=10.0.0.{gateway} a=10.0.0.{auxiliary}");
        let mut rig = Rig::new(&format!("10.0.0.0/{prefix}"), &flags, is_sequential);
        let mut given = Vec::from_iter((0..64).filter_map(|bit| match vips >> bit & 1 {
            0 => rig.run(),
            _ => rig.vip(&format!("s{bit}")),
        }));
        given.extend(rig.run_all());
        given.sort_unstable();
        let range = (start..start + length).filter(|it| ![0, size - 1, gateway, auxiliary].contains(it));
        prop_assert_eq!(given, range.collect::<Vec<_>>());
    }
}

use proptest::prelude::*;

use super::*;
use crate::definitions::options::tests::options;
use crate::definitions::tests::name;
use crate::leases::Lease;
use crate::leases::tests::{host, lease};
use crate::pool::tests::TestPool;

/// Knowledge of host 1 in a cluster of two hosts.
struct Rig {
    pool: TestPool,
    layout: Layout,
    vips: BTreeMap<u32, String>,
    history: History,
    reach: Reach,
}

impl Rig {
    fn new(subnet: &str, flags: &str, is_sequential: bool) -> Self {
        let pool = TestPool::new(subnet);
        Self {
            layout: Layout::new(pool.subnets, &options(flags), is_sequential),
            pool,
            vips: BTreeMap::new(),
            history: History::default(),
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
        }
    }

    /// Starts a container while the other host accepts every request.
    fn run(&mut self) -> Option<u32> {
        let none = BTreeSet::new();
        let offset = loop {
            let it = self.get();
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
        };
        assert_eq!(self.pool.endpoints.insert(offset, true), None);
        self.history.released.remove(&offset);
        self.note(offset);
        Some(offset)
    }

    fn release(&mut self, offset: u32) {
        self.pool.endpoints.remove(&offset);
        self.pool.granted.remove(&Block::single(offset));
        self.pool
            .leases
            .retain(|it| it.block != Block::single(offset));
        self.history.released.insert(offset, self.pool.now);
        self.note(offset);
    }

    fn note(&mut self, offset: u32) {
        self.history.order.retain(|other| *other != offset);
        self.history.order.insert(0, offset);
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
fn address_that_was_released_last_is_assigned_first() {
    for is_sequential in [false, true] {
        let mut rig = Rig::new("10.0.0.0/24", "", is_sequential);
        let [a, b, c] = [(); 3].map(|()| rig.run().unwrap());
        for offset in [a, c, b] {
            rig.release(offset);
        }
        rig.reach.are_all_up = false;
        assert_eq!([(); 3].map(|()| rig.run().unwrap()), [b, c, a]);
    }
}

#[test]
fn only_the_last_of_the_addresses_that_were_released_long_ago_comes_before_lower_ones() {
    let mut rig = Rig::new("10.0.0.0/24", "", true);
    for offset in [(); 4].map(|()| rig.run().unwrap()) {
        rig.release(offset);
    }
    rig.pool.now += RESTART_TIME;
    assert_eq!([(); 3].map(|()| rig.run().unwrap()), [5, 2, 3]);
}

#[test]
fn released_fixed_address_is_left_for_its_container() {
    let mut rig = Rig::new("10.0.0.0/24", "", false);
    rig.pool.grant(lease(1, 1, 8, 8));
    for offset in [8, 254] {
        rig.history.fixed.insert(offset);
        rig.release(offset);
    }
    assert_eq!(rig.run_all()[..8], [9, 10, 11, 12, 13, 14, 15, 8]);
}

#[test]
fn vip_is_where_no_planned_address_is() {
    let mut rig = Rig::new("10.0.0.0/24", "range=10.0.0.64/26", true);
    assert_eq!(
        [rig.run(), rig.vip("web"), rig.run()],
        [64, 65, 66].map(Some)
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
    assert_eq!(rig.vip("web"), Some(2));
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

use super::*;
use crate::model::addresses::tests::subnets;
use crate::model::ipam::allocation::{Allocation, Reach};
use crate::model::ipam::history::{Asker, History};
use crate::model::ipam::layout::Layout;
use crate::model::ipam::leases::tests::{host, lease};

/// Knowledge of host 1, for a [`Pool`].
pub(crate) struct TestPool {
    pub now: Duration,
    pub me: NodeId,
    pub subnets: Subnets,
    pub leases: Vec<Lease>,
    pub granted: BTreeMap<Block, Grant>,
    pub endpoints: BTreeMap<u32, bool>,
    pub others: BTreeMap<u32, BTreeSet<NodeId>>,
}

impl TestPool {
    pub(crate) fn new(subnet: &str) -> Self {
        Self {
            now: Duration::ZERO,
            me: host(1),
            subnets: subnets(&[subnet]),
            leases: Vec::new(),
            granted: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            others: BTreeMap::new(),
        }
    }

    pub(crate) fn get(&self) -> Pool<'_> {
        Pool {
            now: self.now,
            me: &self.me,
            subnets: self.subnets,
            leases: &self.leases,
            granted: &self.granted,
            endpoints: &self.endpoints,
            others: &self.others,
        }
    }

    /// Decides for a network without options and services.
    pub(crate) fn allocate<T>(&self, decide: impl FnOnce(Allocation<'_>) -> T) -> T {
        decide(Allocation {
            pool: self.get(),
            layout: &Layout::plain(self.subnets),
            vips: &BTreeMap::new(),
            freed: &[],
            history: &History::default(),
            asker: &Asker::Unknown,
            reuses: false,
        })
    }

    /// Adds a granted lease of this host.
    pub(crate) fn grant(&mut self, lease: Lease) {
        self.granted.insert(lease.block, Grant::default());
        self.leases.push(lease);
    }
}

#[test]
fn address_of_another_host_is_not_assigned() {
    let mut pool = TestPool::new("10.0.0.0/24");
    pool.grant(lease(1, 1, 8, 8));
    pool.leases.push(lease(2, 2, 8, 1));
    pool.others.insert(9, [host(3)].into());
    let grant = pool.granted.values_mut().next().unwrap();
    grant.excluded.insert(10);
    assert_eq!(pool.allocate(|it| it.next_own()), Some(11));
    pool.now = SYNC_TIME;
    assert_eq!(pool.allocate(|it| it.next_own()), Some(10));
    // During a dispute no host assigns from the block.
    pool.leases.push(lease(3, 2, 8, 8));
    assert_eq!(pool.allocate(|it| it.next_own()), None);
}

#[test]
fn fixed_address_is_assigned_or_requested() {
    let mut pool = TestPool::new("10.0.0.0/24");
    pool.grant(lease(1, 1, 8, 8));
    pool.leases.push(lease(2, 2, 17, 1));
    pool.endpoints.insert(9, false);
    pool.others.insert(18, [host(3)].into());
    let fixed = |ip: &str| {
        let fixed = pool.allocate(|it| it.fixed(ip.parse().unwrap()));
        fixed.map_err(|error| error.to_string())
    };
    assert_eq!(fixed("10.0.0.8"), Ok(FixedAddress::Own(8)));
    let request = FixedAddress::Request(Block::single(16));
    assert_eq!(fixed("10.0.0.16"), Ok(request));
    for (ip, error) in [
        ("10.0.1.8", "10.0.1.8 is not in a subnet of the network"),
        (
            "10.0.0.1",
            "10.0.0.1 is reserved: it is the gateway, the network address or the broadcast address",
        ),
        (
            "10.0.0.255",
            "10.0.0.255 is reserved: it is the gateway, the network address or the broadcast address",
        ),
    ] {
        assert_eq!(fixed(ip), Err(error.to_owned()));
    }
    for (ip, host) in [("10.0.0.9", "n1"), ("10.0.0.17", "n2"), ("10.0.0.18", "n3")] {
        let error = format!("host {host} has the address {ip}");
        assert_eq!(fixed(ip), Err(error));
    }
}

#[test]
fn subnets_have_room_for_so_many_hosts() {
    for (subnet, hosts) in [
        ("10.0.0.0/24", [(10, 15), (50, 4), (100, 2)]),
        ("10.0.0.0/20", [(10, 120), (50, 40), (100, 30)]),
        ("10.0.0.0/16", [(10, 960), (50, 480), (100, 320)]),
    ] {
        for (containers, hosts) in hosts {
            let mut pool = TestPool::new(subnet);
            // The first block is smaller, because it has the gateway.
            let mut blocks = pool.subnets.blocks().skip(1);
            for _ in 0..containers {
                let offset = pool.allocate(|it| it.next_own()).unwrap_or_else(|| {
                    let block = blocks.next().unwrap();
                    pool.granted.insert(block, Grant::default());
                    block.offsets().start
                });
                pool.endpoints.insert(offset, true);
                if pool.allocate(|it| it.needs_block()) {
                    pool.granted
                        .insert(blocks.next().unwrap(), Grant::default());
                }
            }
            let leased = pool.granted.len();
            let room = pool.subnets.blocks().count() / leased;
            assert_eq!(room, hosts, "{subnet} with {containers} containers a host");
        }
    }
}

#[test]
fn halves_of_a_cluster_take_different_blocks() {
    let hosts: BTreeSet<NodeId> = (1..=10).map(host).collect();
    // 60 blocks.
    let mut pool = TestPool::new("10.0.0.0/21");
    let mut taken = [BTreeSet::new(), BTreeSet::new()];
    for (number, me) in hosts.iter().enumerate() {
        let half = &mut taken[number % 2];
        pool.me = me.clone();
        let block = pool.allocate(|it| it.next_block(&hosts, half)).unwrap();
        assert!(half.insert(block));
    }
    assert_eq!(taken[0].intersection(&taken[1]).count(), 0);
}

#[test]
fn every_block_and_then_every_address_is_found() {
    let mut pool = TestPool::new("10.0.0.0/24");
    let hosts = [host(1), host(2)].into();
    pool.leases.push(lease(1, 2, 8, 8));
    pool.leases.push(lease(1, 3, 16, 8));
    pool.leases.push(lease(1, 3, 13, 1));
    pool.endpoints.insert(14, true);
    pool.others.insert(15, [host(2)].into());
    let mut tried = BTreeSet::new();
    while let Some(block) = pool.allocate(|it| it.next_block(&hosts, &tried)) {
        assert!(tried.insert(block));
    }
    assert_eq!(tried.len(), 28);
    for block in tried {
        pool.grant(lease(2, 1, block.offsets().start, 8));
    }
    let mut tried = BTreeSet::new();
    let reach = Reach {
        live: hosts,
        are_all_up: false,
    };
    while let Some(single) = pool.allocate(|it| it.next_single(&reach, &tried)) {
        assert!(tried.insert(single));
    }
    // The owner of the other block is not live.
    assert_eq!(tried, (8..13).chain(240..255).map(Block::single).collect());
}

#[test]
fn unused_lease_is_released_if_enough_addresses_are_left() {
    let mut pool = TestPool::new("10.0.0.0/24");
    pool.grant(lease(1, 1, 8, 8));
    pool.grant(lease(1, 1, 16, 8));
    pool.endpoints.extend((8..12).map(|offset| (offset, true)));
    let released = [(20, UNUSED_TIME)].into();
    let [first, second] = [8, 16].map(|first| Block::new(first, 8));
    let release = |pool: &TestPool, now| {
        let pool = Pool { now, ..pool.get() };
        pool.unneeded_lease((&pool.free(), &pool.free()), &released)
    };
    let (early, late) = (UNUSED_TIME * 2 - Duration::from_secs(1), UNUSED_TIME * 2);
    assert_eq!(release(&pool, early), None);
    assert_eq!(release(&pool, late), second);
    // With one container more, the host would have to request another block at once.
    pool.endpoints.insert(12, true);
    assert_eq!(release(&pool, late), None);

    pool.endpoints.clear();
    assert_eq!(release(&pool, early), first);
    pool.granted.remove(&first.unwrap());
    assert_eq!(release(&pool, early), None);
    assert_eq!(release(&pool, late), second);
    pool.grant(lease(1, 1, 30, 1));
    assert_eq!(release(&pool, early), Some(Block::single(30)));
}

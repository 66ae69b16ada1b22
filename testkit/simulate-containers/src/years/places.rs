//! The places of the machines, and the events of the network between them.

use std::net::IpAddr;
use std::time::Duration;

use overlay_sync::relay::is_inner;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::World;
use super::net::{Model, Resolver, Translation};
use crate::agent::now;

/// Place of the server that has founded the cluster.
pub(super) const FIRST: &str = "m0";

/// Returns the routers of a seed. Without any, all machines are servers.
pub(super) fn homes(rng: &mut StdRng, has_routers: bool) -> Vec<Model> {
    let model = |rng: &mut StdRng| {
        let (filters, is_narrow) = (rng.random_bool(0.15), rng.random_bool(0.2));
        let forwards = !filters && rng.random_bool(0.25);
        let translation = match rng.random_bool(0.5) {
            _ if filters => Translation::None,
            true if !forwards => Translation::RandomPorts,
            true | false => Translation::KeepsPorts,
        };
        Model {
            translation,
            forwards,
            has_hairpin: rng.random_bool(0.4),
            mtu: match (is_narrow, forwards || filters) {
                (true, false) => *[1_280, 1_400].choose(rng).expect("two of them"),
                (_, true) => 1_500,
                (false, false) => 1_492,
            },
        }
    };
    let count = *[1, 2, 2, 3].choose(rng).expect("four of them");
    (0..count)
        .filter(|_| has_routers)
        .map(|_| model(rng))
        .collect()
}

impl World {
    /// Returns the name that the network has for a place.
    pub(super) fn host(&self, place: &str) -> IpAddr {
        self.cluster.addr(place).ip()
    }

    /// Returns a place that no machine has had, on a random side of the partition. The first one is that of a server.
    pub(super) fn new_place(&mut self) -> String {
        let is_home =
            !self.places.is_empty() && !self.homes.is_empty() && self.rng.random_bool(0.75);
        let home = is_home.then(|| self.rng.random_range(0..self.homes.len()));
        self.new_place_in(home)
    }

    pub(super) fn new_server(&mut self) -> String {
        self.new_place_in(None)
    }

    fn new_place_in(&mut self, home: Option<usize>) -> String {
        let place = format!("m{}", self.places.len());
        self.cluster.reserve(&place);
        let is_cut_off = !self.side.is_empty() && self.rng.random_bool(0.5);
        self.net.add(self.host(&place), home, is_cut_off);
        let address = self.net.address(self.host(&place));
        self.note(format_args!(
            "# {place} has {address} in home {home:?}; cut off: {is_cut_off}"
        ));
        self.side.extend(is_cut_off.then(|| place.clone()));
        self.places.push(place.clone());
        place
    }

    /// Gives a machine another address.
    pub(super) fn move_machine(&mut self, place: &str) {
        let address = self.net.move_host(self.host(place));
        self.note(format_args!("{place} gets the address {address}"));
        // If both have a new address, nothing distinguishes the original from its copy.
        let has_twin = self.has_twin(place);
        if let Some(machine) = self.machines.get_mut(place) {
            machine.is_copy |= has_twin;
        }
    }

    /// Puts a server behind a VPN or a firewall, or ends that.
    pub(super) fn hide_server(&mut self, place: &str) {
        let translation = *[Translation::RandomPorts, Translation::None]
            .choose(&mut self.rng)
            .expect("two of them");
        match self.net.toggle_obstacle(self.host(place), translation) {
            Some(true) => self.note(format_args!(
                "{place} gets an obstacle with {translation:?}"
            )),
            Some(false) => self.note(format_args!("the obstacle of {place} ends")),
            None => {}
        }
    }

    /// Breaks the link between two machines for good, in place of the last one.
    pub(super) fn break_link(&mut self, place: &str) {
        let other = self.pick(|_| true).expect("there are machines");
        self.net.break_link([place, &other].map(|it| self.host(it)));
        self.note(format_args!("the link between {place} and {other} breaks"));
    }

    /// Boots the hosts behind a NAT several times. Their new tunnels then stall for some seconds, which is no flapping.
    pub(super) async fn boot_with_slow_tunnels(&mut self) -> Result<(), String> {
        let inner = self
            .running()
            .filter(|(_, it)| is_inner(it.db.advertised_addr().ip()));
        let inner = Vec::from_iter(inner.map(|(place, _)| place.clone()));
        for _ in 0..4 {
            self.note(format_args!("{inner:?} boot with slow tunnels"));
            for place in &inner {
                self.boot(place, None).await?;
            }
            for (is_stalled, seconds) in [(false, 3), (true, 6), (false, 16)] {
                for place in &inner {
                    self.net.set_cut_off(self.host(place), is_stalled);
                }
                self.wait(Duration::from_secs(seconds)).await?;
            }
        }
        self.check().await
    }

    pub(super) fn restart_router(&mut self) {
        if !self.homes.is_empty() {
            let home = self.rng.random_range(0..self.homes.len());
            let public = self.net.restart_router(home, self.rng.random_bool(0.5));
            self.note(format_args!(
                "the router of home {home} restarts with {public}"
            ));
        }
    }

    /// Disturbs the name server of a machine until the next check.
    pub(super) fn disturb_names(&mut self, place: &str) {
        let all = [Resolver::Late, Resolver::Outdated, Resolver::Silent];
        let resolver = *all.choose(&mut self.rng).expect("three of them");
        self.net.set_resolver(self.host(place), resolver);
        self.note(format_args!("the name server of {place} is {resolver:?}"));
    }

    /// Splits the network in two, or ends that.
    pub(super) fn partition(&mut self) {
        if !self.side.is_empty() {
            return self.heal();
        }
        let places = self.places.iter().filter(|_| self.rng.random_bool(0.4));
        self.side = places.cloned().collect();
        for place in &self.side {
            self.net.set_cut_off(self.host(place), true);
        }
        self.note(format!("{:?} are cut off", self.side));
    }

    /// Makes a place the only one on its side of the partition.
    pub(super) fn cut_off(&mut self, place: &str) {
        self.heal();
        self.side.push(place.to_owned());
        self.net.set_cut_off(self.host(place), true);
        self.note(format_args!("{place} is cut off"));
    }

    pub(super) fn heal(&mut self) {
        self.note("all links heal");
        if !self.side.is_empty() {
            self.disturbed = Some(now());
        }
        for place in std::mem::take(&mut self.side) {
            self.net.set_cut_off(self.host(&place), false);
        }
    }
}

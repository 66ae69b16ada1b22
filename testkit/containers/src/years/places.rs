//! The places of the machines, and the events of the network between them.

use std::net::{IpAddr, SocketAddr};

use clap::ValueEnum;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::World;
use super::net::{GOSSIP_PORT, Model, Resolver, SERVER_NAME, Translation};

/// Place of the server that has founded the cluster.
pub(super) const FIRST: &str = "m0";

/// A situation in which the hosts do not always find each other yet. A seed has none unless it is allowed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, ValueEnum)]
pub enum Hazard {
    /// The server that all hosts know gets another address.
    MovedServer,
    /// The seeds of a host lack that server.
    OtherSeeds,
    /// That server dies, or loses its state.
    LostServer,
    /// A router that forwards ports lacks a hairpin, gives those ports to other hosts, or gets another address.
    Forwarding,
    /// A router only filters.
    Filter,
    /// The line of a home loses packets above 1,400 bytes.
    NarrowLine,
    /// Names resolve late, differently or never.
    Names,
    /// A copy keeps running alongside its original, in a cluster with hosts behind routers.
    Twins,
}

/// Returns the routers of a seed. Without any, all machines are servers.
pub(super) fn homes(rng: &mut StdRng, hazards: &[Hazard]) -> Vec<Model> {
    let model = |rng: &mut StdRng| {
        let mut has = |hazard| rng.random_bool(0.5) && hazards.contains(&hazard);
        let (filters, lacks_hairpin, is_narrow) = (
            has(Hazard::Filter),
            has(Hazard::Forwarding),
            has(Hazard::NarrowLine),
        );
        let forwards = !filters && rng.random_bool(0.2);
        let translation = match rng.random_bool(0.5) {
            _ if filters => Translation::None,
            true if !forwards => Translation::RandomPorts,
            true | false => Translation::KeepsPorts,
        };
        Model {
            translation,
            forwards,
            shares_ports: hazards.contains(&Hazard::Forwarding),
            has_hairpin: if forwards {
                !lacks_hairpin
            } else {
                rng.random_bool(0.3)
            },
            mtu: match (is_narrow, forwards) {
                (true, _) => 1_400,
                (false, true) => 1_500,
                (false, false) => 1_492,
            },
        }
    };
    let count = *[0, 1, 2, 2, 3].choose(rng).expect("five of them");
    (0..count).map(|_| model(rng)).collect()
}

impl World {
    /// Returns the name that the network has for a place.
    pub(super) fn host(&self, place: &str) -> IpAddr {
        self.cluster.addr(place).ip()
    }

    /// Returns a place that no machine has had, on a random side of the partition. The first one is that of a server.
    pub(super) fn new_place(&mut self) -> String {
        let place = format!("m{}", self.places.len());
        self.cluster.reserve(&place);
        let is_home = place != FIRST && !self.homes.is_empty() && self.rng.random_bool(0.75);
        let home = is_home.then(|| self.rng.random_range(0..self.homes.len()));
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

    /// Returns true if a machine must be spared what only a hazard does to it.
    pub(super) fn is_spared(&self, place: &str, hazard: Hazard) -> bool {
        place == FIRST && !self.homes.is_empty() && !self.hazards.contains(&hazard)
    }

    /// Adds the first server to the seeds of another machine that lack it, unless that is the hazard.
    pub(super) fn complete_seeds(&self, place: &str, seeds: &mut Vec<String>) {
        let first = SocketAddr::new(self.net.address(self.host(FIRST)), GOSSIP_PORT).to_string();
        let has_first = seeds.iter().any(|it| *it == first || it == SERVER_NAME);
        if place != FIRST && !has_first && self.is_spared(FIRST, Hazard::OtherSeeds) {
            seeds.push(first);
        }
    }

    /// Gives a machine another address.
    pub(super) fn move_machine(&mut self, place: &str) {
        // Without homes, any machine may be the only one that another one knows.
        if place != FIRST && !self.homes.is_empty() || self.hazards.contains(&Hazard::MovedServer) {
            let address = self.net.move_host(self.host(place));
            self.note(format_args!("{place} gets the address {address}"));
        }
    }

    pub(super) fn restart_router(&mut self) {
        if !self.homes.is_empty() {
            let home = self.rng.random_range(0..self.homes.len());
            let may_move = !self.homes[home].forwards || self.hazards.contains(&Hazard::Forwarding);
            let public = self
                .net
                .restart_router(home, self.rng.random_bool(0.5) && may_move);
            self.note(format_args!(
                "the router of home {home} restarts with {public}"
            ));
        }
    }

    /// Disturbs the name server of a machine until the next check.
    pub(super) fn disturb_names(&mut self, place: &str) {
        let all = [Resolver::Late, Resolver::Outdated, Resolver::Silent];
        let resolver = *all.choose(&mut self.rng).expect("three of them");
        if self.hazards.contains(&Hazard::Names) {
            self.net.set_resolver(self.host(place), resolver);
            self.note(format_args!("the name server of {place} is {resolver:?}"));
        }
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
        for place in std::mem::take(&mut self.side) {
            self.net.set_cut_off(self.host(&place), false);
        }
    }
}

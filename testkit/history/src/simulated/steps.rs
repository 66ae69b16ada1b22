//! The random steps of a seed.

use std::time::Duration;

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tokio::time::sleep;

use super::node::Interface;
use super::{NETWORKS, SHORT_RETENTION, World};
use crate::{Action, Place};

/// Keys that the clients compete for. A single wrong clock writes only the last one.
const KEYS: [&str; 3] = ["a", "b", "c"];
/// Writes of a long burst. They are more than a watch queues without merging.
const LONG_BURST: usize = 4_500;

#[derive(Clone, Copy, Debug)]
enum Step {
    Write(Action),
    Burst,
    Read,
    Watch,
    Wait,
    ToggleNetwork,
    Pause,
    Crash,
    Leave,
    Partition,
    CutLink,
    LosePackets,
    Heal,
    BackUp,
    Restore,
    Replace,
    Stop,
    ToggleClock,
}

/// The steps with their weights.
const STEPS: [(Step, u32); 20] = [
    (Step::Write(Action::Put), 26),
    (Step::Write(Action::PutFor), 2),
    (Step::Write(Action::Delete), 8),
    (Step::Burst, 4),
    (Step::Read, 6),
    (Step::Watch, 8),
    (Step::Wait, 16),
    (Step::ToggleNetwork, 8),
    (Step::Pause, 3),
    (Step::Crash, 7),
    (Step::Leave, 1),
    (Step::Partition, 4),
    (Step::CutLink, 1),
    (Step::LosePackets, 1),
    (Step::Heal, 3),
    (Step::BackUp, 4),
    (Step::Restore, 3),
    (Step::Replace, 1),
    (Step::Stop, 1),
    (Step::ToggleClock, 5),
];

impl World {
    /// Takes a step on a random host. A host that is down or paused may come back instead.
    pub(super) async fn step(&mut self) {
        sleep(Duration::from_millis(self.rng.random_range(0..20))).await;
        let host = self.rng.random_range(0..self.hosts.len());
        let chosen = STEPS.choose_weighted(&mut self.rng, |(_, weight)| *weight);
        let (step, _) = chosen.expect("the weights are positive");
        match (&self.hosts[host].db, self.hosts[host].is_paused, step) {
            (_, _, Step::Wait) => self.wait().await,
            (Some(_), false, _) => self.act(host, *step).await,
            _ if self.rng.random_ratio(1, 2) => {}
            (Some(_), true, _) => self.set_paused(host, false),
            (None, _, _) if self.rng.random_ratio(1, 3) => self.start_new(host).await,
            (None, _, _) => self.restart(host).await,
        }
    }

    async fn wait(&mut self) {
        let limit = match self.rng.random_range(0..4) {
            0 if self.history.forgets_deletes => 2 * SHORT_RETENTION,
            0 => Duration::from_secs(12),
            _ => Duration::from_secs(2),
        };
        sleep(self.rng.random_range(Duration::ZERO..limit)).await;
    }

    async fn act(&mut self, host: usize, step: Step) {
        let attached = self.hosts[host].clients.keys().copied();
        let network = attached
            .choose(&mut self.rng)
            .expect("no node detaches from the first network");
        match step {
            Step::Write(action) => {
                let key = *KEYS.choose(&mut self.rng).expect("there are keys");
                self.write((host, network), key, action, 1).await;
            }
            Step::Burst => self.burst(host, network).await,
            Step::Read => {
                let client = &self.hosts[host].clients[network];
                for value in client.read(&mut self.history).into_values() {
                    self.history.show(client.reader, value);
                }
            }
            Step::Watch => self.watch(host, network).await,
            Step::Wait => self.wait().await,
            Step::ToggleNetwork if self.hosts[host].holders.contains_key(NETWORKS[1]) => {
                self.detach(host, NETWORKS[1]).await;
            }
            Step::ToggleNetwork => self.attach(host, NETWORKS[1]).await,
            Step::Pause => self.set_paused(host, true),
            Step::Crash => self.crash(host).await,
            Step::Leave => {
                self.log(format!("h{host} leaves"));
                self.hosts[host]
                    .db
                    .as_ref()
                    .expect("the node runs")
                    .depart()
                    .await;
                self.crash(host).await;
                self.start_new(host).await;
            }
            Step::Partition => {
                let side: Vec<bool> = (0..self.hosts.len())
                    .map(|it| it == host || self.rng.random_ratio(1, 4))
                    .collect();
                self.cut(|one, other| side[one] && !side[other]);
            }
            Step::CutLink => {
                let far_end = self.rng.random_range(0..self.hosts.len());
                self.cut(|one, other| (one, other) == (host, far_end) && one != other);
            }
            Step::LosePackets => {
                self.log("a fifth of the packets are lost".to_owned());
                self.cluster.set_loss(0.2);
            }
            Step::Heal => self.heal(),
            Step::BackUp => self.back_up(host),
            Step::Restore => self.restore(host).await,
            Step::Replace => self.replace(host).await,
            Step::Stop => self.stop(host, network).await,
            Step::ToggleClock => self.toggle_clock(host).await,
        }
    }

    fn cut(&mut self, is_cut: impl Fn(usize, usize) -> bool) {
        let hosts = self.hosts.len();
        let pairs = (0..hosts).flat_map(|one| (0..hosts).map(move |other| (one, other)));
        let pairs: Vec<_> = pairs.filter(|(one, other)| is_cut(*one, *other)).collect();
        for (one, other) in &pairs {
            self.cluster
                .cut(&self.hosts[*one].name, &self.hosts[*other].name);
        }
        self.log(format!("the links {pairs:?} are cut"));
    }

    /// Writes a key some times. With a short retention only lasting entries have guarantees, and none of them expires.
    pub(super) async fn write(
        &mut self,
        (host, network): (usize, &'static str),
        key: &str,
        action: Action,
        times: usize,
    ) {
        if let Some(skewed) = self
            .history
            .skewed
            .as_mut()
            .filter(|_| self.wrong_host == Some(host))
        {
            if KEYS[..2].contains(&key) {
                return;
            }
            skewed.insert(Place {
                network,
                key: key.to_owned(),
            });
        }
        let is_long = self.history.forgets_deletes;
        let interfaces = Interface::all().into_iter();
        let interfaces = interfaces.filter(|it| !is_long || it.is_lasting(None));
        let interface = interfaces.choose(&mut self.rng).expect("some are lasting");
        let action = if is_long && action == Action::PutFor {
            Action::Put
        } else {
            action
        };
        let (first, started) = (self.history.next_write(), self.started);
        let client = &self.hosts[host].clients[network];
        let mut is_confirmed = false;
        for _ in 0..times {
            is_confirmed |= client
                .write(
                    (interface, key),
                    action,
                    || started.elapsed(),
                    &mut self.history,
                )
                .await;
            // No program writes faster than this.
            if self.history.next_write().is_multiple_of(500) {
                sleep(Duration::from_millis(1)).await;
            }
        }
        if is_confirmed {
            self.log(format!(
                "h{host}: write {first}, {action:?} {network}/{key} through {interface:?}, {times} times"
            ));
        }
    }

    /// Writes a key of this host many times. After a long burst, the watch resumes twice.
    async fn burst(&mut self, host: usize, network: &'static str) {
        let key = format!("burst-{host}");
        if !self.rng.random_ratio(1, 40) {
            let times = self.rng.random_range(2..50);
            return self.write((host, network), &key, Action::Put, times).await;
        }
        self.watch(host, network).await;
        self.write((host, network), &key, Action::Put, LONG_BURST)
            .await;
        self.watch(host, network).await;
        self.watch(host, network).await;
    }

    /// Reads some events of a watch, and may then disconnect it.
    async fn watch(&mut self, host: usize, network: &'static str) {
        let events = *[1, 5, usize::MAX]
            .choose(&mut self.rng)
            .expect("three of them");
        let clients = &mut self.hosts[host].clients;
        let client = clients.get_mut(network).expect("it is attached");
        client.watch(events, &mut self.history).await;
        if self.rng.random() {
            client.disconnect();
        }
    }
}

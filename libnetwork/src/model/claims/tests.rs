use std::collections::BTreeMap;

use networkdb::NodeName;
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// Hosts whose containers have the name `db`.
#[derive(Debug, Default)]
struct Cluster {
    hosts: [Host; 3],
    now: Duration,
    is_split: bool,
}

#[derive(Debug, Default)]
struct Host {
    containers: Vec<Want>,
    decisions: BTreeMap<String, Decision>,
    /// The standing of each container.
    standings: Vec<Option<Standing>>,
}

fn id(host: usize) -> NodeId {
    let name = NodeName::new(format!("host{host}")).unwrap();
    NodeId::new(name, NodeTag(host as u64))
}

fn named(birth: i64) -> Volume {
    Volume::new("/volumes/data/_data", Some(birth))
}

fn anonymous(number: u8) -> Volume {
    Volume::new(&format!("/volumes/{number:064}/_data"), Some(0))
}

impl Cluster {
    /// Replaces the containers of a host by a new one. No host has noticed it yet.
    fn create(&mut self, host: usize, volumes: &[Volume]) -> &mut Want {
        self.hosts[host].containers.clear();
        self.add(host, volumes)
    }

    fn add(&mut self, host: usize, volumes: &[Volume]) -> &mut Want {
        self.now += Duration::from_secs(1);
        let containers = &mut self.hosts[host].containers;
        containers.push(Want {
            facts: Decision {
                volumes: volumes.to_vec(),
                container_id: format!("{:?}", self.now),
                ..Decision::default()
            },
            is_running: true,
            is_from_upgrade: false,
        });
        containers.last_mut().unwrap()
    }

    fn up(&mut self, host: usize, volumes: &[Volume]) -> String {
        self.create(host, volumes);
        self.settle()
    }

    fn down(&mut self, host: usize) -> String {
        self.hosts[host].containers.clear();
        self.settle()
    }

    fn label(&mut self, host: usize, service: &str) -> String {
        self.create(host, &[named(0)]).facts.claim.services = [service.to_owned()].into();
        self.settle()
    }

    /// Lets each host decide twice. Returns the first letter of each container's standing, with a space between hosts.
    fn settle(&mut self) -> String {
        for host in [0, 1, 2, 0, 1, 2] {
            let mut published = Vec::new();
            for other in (0..3).filter(|it| *it != host && !self.is_split) {
                let all = self.hosts[other].decisions.values();
                let held = all.filter(|it| it.has_container && it.claim.holds());
                published.extend(held.map(|it| (id(other), it.claim.clone())));
            }
            let own = &mut self.hosts[host];
            let mut contest = Contest {
                wants: own.containers.clone(),
                decisions: own.decisions.clone(),
                others: published.iter().map(|(host, it)| (host, it)).collect(),
            };
            let keys = contest.decide(&id(host), &BTreeSet::new(), self.now);
            let standing = |key: Option<String>| Some(contest.decisions[&key?].claim.standing);
            own.standings = keys.into_iter().map(standing).collect();
            own.decisions = contest.decisions;
        }
        let letters = |host: &Host| -> String {
            let all = host.standings.iter().flatten();
            all.map(|it| format!("{it:?}").remove(0)).collect()
        };
        self.hosts.each_ref().map(letters).join(" ")
    }
}

#[test]
fn refusal_belongs_to_the_volume() {
    let mut cluster = Cluster::default();
    cluster.up(0, &[named(0)]);
    assert_eq!(cluster.up(1, &[named(0), anonymous(1)]), "H L ");
    assert_eq!(cluster.down(0), " L ");
    cluster.down(1);
    assert_eq!(cluster.up(1, &[named(0), anonymous(2)]), " L ");
    assert_eq!(cluster.up(1, &[named(1)]), " H ", "a new volume");
}

#[test]
fn former_holder_is_displaced_until_it_is_created_again_alone() {
    let mut cluster = Cluster::default();
    cluster.up(0, &[named(0)]);
    cluster.down(0);
    assert_eq!(cluster.up(1, &[named(0)]), " H ");
    assert_eq!(cluster.up(0, &[named(0)]), "D H ");
    assert_eq!(cluster.up(0, &[named(0)]), "D H ");
    assert_eq!(cluster.down(1), "D  ");
    assert_eq!(cluster.up(0, &[named(0)]), "H  ");
}

#[test]
fn replicas_share_a_name_once_all_have_the_label() {
    let mut cluster = Cluster::default();
    for host in 0..3 {
        cluster.up(host, &[named(0)]);
    }
    assert_eq!(cluster.label(1, "etcd"), "H L L");
    assert_eq!(cluster.down(0), " L L");
    assert_eq!(cluster.label(0, "etcd"), "H H L");
    assert_eq!(cluster.label(2, "other"), "H H L");
    assert_eq!(cluster.label(2, "etcd"), "H H H");
}

#[test]
fn label_gives_a_vacant_name_to_refused_data() {
    let mut cluster = Cluster::default();
    cluster.up(0, &[named(0)]);
    cluster.up(1, &[named(0)]);
    cluster.down(0);
    assert_eq!(cluster.label(1, "db"), " H ");
    assert_eq!(cluster.up(1, &[named(0)]), " H ");
}

#[test]
fn containers_of_one_host_share_a_name_only_with_the_same_data() {
    let mut cluster = Cluster::default();
    let folder = Volume::new("/srv/backups", Some(0));
    cluster.add(0, &[named(0), folder.clone()]);
    cluster.add(0, &[named(0), folder.clone()]);
    cluster.add(0, &[Volume::new("/srv/other", None), folder]);
    assert_eq!(cluster.settle(), "HHL  ");
}

#[test]
fn anonymous_volume_counts_beside_a_common_folder() {
    let mut cluster = Cluster::default();
    cluster.add(0, &[named(0), anonymous(1)]);
    cluster.add(0, &[named(0), anonymous(2)]);
    assert_eq!(cluster.settle(), "HL  ");
}

#[test]
fn name_passes_to_a_container_that_replaces_the_holder_on_its_host() {
    for (old, new, is_composed, expected) in [
        (vec![anonymous(1)], vec![anonymous(2)], false, "H  "),
        (
            vec![named(0), anonymous(1)],
            vec![named(0), anonymous(2)],
            false,
            "H  ",
        ),
        (vec![named(0)], vec![named(1)], true, "H  "),
        (vec![named(0)], vec![named(1)], false, "L  "),
        (vec![anonymous(1)], vec![named(1)], false, "L  "),
    ] {
        let mut cluster = Cluster::default();
        let composed = is_composed.then(|| "shop/db".to_owned());
        cluster.add(0, &old).facts.claim.composed = composed.clone();
        // The second round is a rollback.
        for volumes in [&new, &old].into_iter().take(1 + usize::from(is_composed)) {
            cluster.add(0, volumes).facts.claim.composed = composed.clone();
            assert_eq!(cluster.settle().matches('H').count(), 1);
            cluster.hosts[0].containers.remove(0);
            assert_eq!(cluster.settle(), expected, "{old:?} {new:?}");
        }
    }
}

#[test]
fn name_does_not_pass_to_refused_data_of_another_host() {
    let mut cluster = Cluster::default();
    cluster.up(0, &[anonymous(1)]);
    cluster.up(1, &[anonymous(2)]);
    assert_eq!(cluster.down(0), " L ");
}

#[test]
fn name_that_is_shared_at_the_upgrade_stays_shared() {
    for is_first_old in [true, false] {
        let mut cluster = Cluster::default();
        cluster.create(0, &[anonymous(1)]).is_from_upgrade = is_first_old;
        cluster.settle();
        cluster.create(1, &[named(0)]).is_from_upgrade = true;
        assert_eq!(cluster.settle(), "H H ");
        cluster.down(0);
        assert_eq!(cluster.up(0, &[anonymous(2)]), "H H ");
        cluster.down(1);
        assert_eq!(cluster.up(1, &[named(0)]), "H H ");
        assert_eq!(cluster.up(2, &[named(0)]), "H H L");
    }
}

#[test]
fn later_of_two_holders_gives_the_name_up_when_they_meet() {
    for (seconds, expected) in [(0, "L H "), (60, "D H ")] {
        let mut cluster = Cluster {
            is_split: true,
            ..Cluster::default()
        };
        cluster.up(1, &[named(0)]);
        assert_eq!(cluster.up(0, &[named(0)]), "H H ");
        cluster.now += Duration::from_secs(seconds);
        cluster.is_split = false;
        assert_eq!(cluster.settle(), expected);
    }
}

proptest! {
    #[test]
    fn name_passes_only_from_data_without_a_container_to_a_new_container(
        steps in vec((0..3_usize, 0..4_u8, 0..2_i64), 0..40),
    ) {
        let mut cluster = Cluster::default();
        // The data that have the name, and those that were refused it at their first start.
        let mut holder: Option<(usize, i64)> = None;
        let mut refused = BTreeSet::new();
        let mut started = BTreeSet::new();
        for (host, command, birth) in steps {
            let data = (host, birth);
            match command {
                0 => cluster.hosts[host].containers.iter_mut().for_each(|it| it.is_running ^= true),
                1 => {
                    cluster.hosts[host].containers.clear();
                    holder.take_if(|(of, _)| *of == host);
                }
                _ => {
                    cluster.create(host, &[named(birth)]);
                    holder.take_if(|(of, _)| *of == host);
                    if started.insert(data) && holder.is_some() {
                        refused.insert(data);
                    }
                    holder = holder.or(Some(data).filter(|it| !refused.contains(it)));
                }
            }
            let standings = cluster.settle();
            let holders = standings.split(' ').enumerate().filter(|(_, it)| *it == "H");
            let holders = Vec::from_iter(holders.map(|(host, _)| host));
            prop_assert_eq!(holders, Vec::from_iter(holder.map(|(host, _)| host)));
        }
    }
}

//! Hosts that start and remove the containers of one Compose service.

use networkdb::NodeName;
use proptest::prelude::*;

use super::*;

/// A host with its container, and its claim.
struct Host {
    id: NodeId,
    container: Option<(Claim, Presence)>,
    claim: Option<Claim>,
}

struct Cluster {
    hosts: Vec<Host>,
    is_split: bool,
    now: Duration,
}

impl Cluster {
    fn new() -> Self {
        let host = |number: u64| Host {
            id: NodeId::new(
                NodeName::new(format!("h{number}")).unwrap(),
                NodeTag(number),
            ),
            container: None,
            claim: None,
        };
        Self {
            hosts: (0..3).map(host).collect(),
            is_split: false,
            now: Duration::from_secs(1),
        }
    }

    fn rivals(&self, host: usize) -> Rivals<'_> {
        let me = &self.hosts[host].id;
        let others = self.hosts.iter().filter(|it| it.id != *me);
        let others = others.filter(|_| !self.is_split);
        let claims = others.filter_map(|it| Some((&it.id, it.claim.as_ref()?)));
        Rivals {
            me,
            claims: claims.collect(),
        }
    }

    /// Takes a step such as `1up`, and lets all hosts decide. Returns false if a start is refused.
    fn step(&mut self, step: &str) -> bool {
        let (host, action) = step.split_at(1);
        let host: usize = host.parse().unwrap();
        self.now += Duration::from_secs(1);
        let facts = Claim {
            is_stateless: action == "stateless",
            services: (action == "label")
                .then(|| "db".to_owned())
                .into_iter()
                .collect(),
            ..Claim::default()
        };
        let own = self.hosts[host].claim.as_ref();
        let is_allowed = self.rivals(host).first(&facts, own).is_none();
        let it = &mut self.hosts[host];
        match action {
            "up" | "label" | "stateless" if is_allowed => {
                it.container = Some((facts, Presence::Running));
            }
            "up" | "label" | "stateless" | "create" => {
                it.container = Some((facts, Presence::Created));
            }
            "stop" => it
                .container
                .iter_mut()
                .for_each(|it| it.1 = it.1.min(Presence::Stopped)),
            "down" => it.container = None,
            "removed" => it.claim = None,
            _ => self.is_split = action == "split",
        }
        for host in (0..3).cycle().take(9) {
            let it = &self.hosts[host];
            let present = it.container.as_ref().map(|it| (&it.0, it.1));
            let claim = self
                .rivals(host)
                .decide(present, it.claim.as_ref(), self.now);
            self.hosts[host].claim = claim;
        }
        is_allowed || !["up", "label", "stateless"].contains(&action)
    }

    fn holders(&self) -> String {
        let holds = |it: &&Host| it.claim.as_ref().is_some_and(Claim::holds);
        let holders = self.hosts.iter().filter(holds);
        holders.map(|it| it.id.tag().0.to_string()).collect()
    }
}

#[test]
fn only_a_second_set_of_data_is_refused() {
    // A step with `!` is refused.
    for (steps, holders) in [
        ("0up !1up 0up", "0"),
        ("0up 0stop !1up 0create !1up", "0"),
        ("0up 0down 1up !0up 1down 0up !1up", "0"),
        ("0up !1up 0down", ""),
        ("0up 1label !2up 2label", "012"),
        ("0label 1label 0up 1up 0down 1down 1up 0up !2up", "01"),
        ("0stateless 1stateless 0up 1down 1up", "01"),
        ("0label 1label 0down 1down 2up !0up", "2"),
        ("0split 1up 0up 0heal", "1"),
        ("0split 1up 0up 0heal 1create 1up", "1"),
        ("0split 1up 0up 0heal 1down", "0"),
        ("0split 1up 0up 0heal 0stop 1down", ""),
        ("0split 1up 0up 0heal 1label", "01"),
        ("0split 1up 0up 0heal 0stop 1label", "01"),
        ("0label 1label 0up 1up 0removed", "1"),
    ] {
        let mut cluster = Cluster::new();
        for step in steps.split(' ') {
            let is_allowed = cluster.step(step.trim_start_matches('!'));
            assert_eq!(is_allowed, !step.starts_with('!'), "{step} of {steps}");
        }
        assert_eq!(cluster.holders(), holders, "{steps}");
    }
}

#[test]
fn nothing_is_stored_after_a_service_of_one_host_is_removed() {
    let mut cluster = Cluster::new();
    for step in ["0up", "1up", "0down"] {
        cluster.step(step);
    }
    assert!(cluster.hosts.iter().all(|it| it.claim.is_none()));
}

proptest! {
    #[test]
    fn data_without_a_label_have_one_holder(steps in prop::collection::vec("[0-2](up|stop|create|down|removed|split|heal)", 0..30)) {
        let mut cluster = Cluster::new();
        for step in steps {
            cluster.step(&step);
            prop_assert!(cluster.is_split || cluster.holders().len() <= 1);
        }
    }
}

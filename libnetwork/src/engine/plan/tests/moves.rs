//! The engine has a bridge `app` with the id `old`.

use std::fmt::Debug;
use std::str::FromStr;

use overlay_sync::model::isolation::Isolation;
use proptest::prelude::*;

use super::*;
use crate::engine::{Data, Placeholder};
use crate::model::networks::options::tests::options;

fn host() -> Host {
    let mut host = Host::new();
    host.snapshot.networks = vec![Network {
        id: "old".to_owned(),
        is_movable: true,
        ..bridge("app")
    }];
    host
}

fn attachment(network: &str) -> Attachment {
    Attachment {
        network: Some(network.to_owned()),
        network_name: "app".to_owned(),
        address: Some([10, 1, 0, 2].into()),
        ..Attachment::default()
    }
}

fn words<T: FromStr<Err: Debug>>(text: &str) -> Vec<T> {
    let words = text.split_whitespace();
    words.map(|it| it.parse().unwrap()).collect()
}

fn docker(version: &str) -> MoveFacts {
    let mut facts = MoveFacts::default();
    facts.set_docker_version(version);
    facts
}

impl Host {
    fn enter_bridge(&mut self, is_running: bool) -> &mut Container {
        self.run(&self.snapshot.containers.len().to_string(), &[]);
        let new = self.snapshot.containers.last_mut().unwrap();
        (new.is_running, new.details.created) = (is_running, "2027".to_owned());
        new.attachments = vec![attachment("old")];
        new
    }

    fn obstacles(&self) -> String {
        self.refusal(&MoveFacts::default())
    }

    fn refusal(&self, facts: &MoveFacts) -> String {
        let found = Move::new(&self.snapshot, &self.app);
        found.refusal(facts).unwrap_or_default()
    }

    fn warnings(&self) -> String {
        Move::new(&self.snapshot, &self.app).warnings().join("\n")
    }

    /// Gives the bridge subnets and options, and a running container for each list of fixed addresses.
    fn plan_addresses(&mut self, subnets: &str, flags: &str, fixed: &[&str]) {
        let settings = &mut self.snapshot.networks[0].settings;
        settings.subnets = words(subnets);
        settings.options = options(flags);
        for ips in fixed {
            self.enter_bridge(true).attachments[0].fixed = words(ips);
        }
    }

    fn first_advice(&self) -> String {
        let mut facts = docker("28.0.0");
        facts.free_subnet = "10.9.0.0/20".parse().ok();
        Move::refusal_without_network(&self.snapshot, "app", &facts)
    }

    /// Does what the command does.
    fn request(&mut self) {
        let found = Move::new(&self.snapshot, &self.app);
        if found.bridge.is_some() && !found.is_requested {
            let placeholder = Some(Placeholder {
                id: "old".to_owned(),
                name: "app".to_owned(),
                containers: found.containers.iter().map(|it| it.id.clone()).collect(),
            });
            let name = format!("move{}", self.snapshot.containers.len());
            self.snapshot.networks.push(Network {
                placeholder,
                ..bridge(&name)
            });
        }
    }

    /// Performs one of the steps that are due, if it changes the engine or the networks of the host.
    fn advance(&mut self, choice: usize) {
        let steps = self.plan_of("docker").steps.into_values();
        let Some(step) = steps.filter(|it| it.after.is_zero()).nth(choice) else {
            return;
        };
        let (all, at) = (&mut self.snapshot.containers, |id: &str| {
            id.parse::<usize>().unwrap()
        });
        if let Action::Disconnect(id, ..) = &step.action {
            assert!(
                !self.attached.is_empty(),
                "this host may be unable to enter the network"
            );
            all[at(id)].attachments.clear();
        } else if let Action::Reconnect(id, _) = &step.action {
            all[at(id)].attachments = vec![attachment("app")];
        } else if let Action::RemoveNetwork(id) = &step.action {
            assert!(!all.iter().any(|it| it.is_running && it.is_pinned_to(id)));
            self.snapshot.networks.retain(|it| it.id != *id);
        } else if let Action::CreateNetwork(_) = step.action {
            self.snapshot.networks.extend(Self::new().snapshot.networks);
        } else if let Action::Hold(id) = step.action {
            (self.held, self.attached) = ([id.clone()].into(), [id].into());
        }
    }
}

proptest! {
    /// No plan has a memory, so the agent restarts before each step.
    #[test]
    fn no_container_is_lost_in_any_order(events in prop::collection::vec((0..8, 0..4_usize), 0..40)) {
        let (mut host, mut is_requested) = (host(), false);
        for (event, choice) in events {
            let has_bridge = host.snapshot.networks.iter().any(|it| it.id == "old");
            match event {
                0 if has_bridge => host.enter_bridge(true).is_running = choice > 0,
                1 => host.request(),
                2 => host.snapshot.containers.iter_mut().take(choice).for_each(|it| it.is_running = false),
                _ => host.advance(choice),
            }
            is_requested |= event == 1;
            prop_assert!(is_requested || has_bridge && host.snapshot.containers.iter().all(|it| it.is_pinned_to("old")));
        }
        host.request();
        for turn in 0..200 {
            host.advance(turn % 5);
        }
        prop_assert!(Move::new(&host.snapshot, &host.app).is_done);
        prop_assert!(host.snapshot.containers.iter().all(|it| it.is_pinned_to("app")));
        prop_assert_eq!(host.snapshot.networks.len(), 1);
    }
}

#[test]
fn fixed_address_must_be_certain() {
    for (ip, is_complete, reason) in [
        ("10.1.0.9", true, ""),
        ("10.1.0.9", false, "does not answer"),
        ("10.1.0.8", true, "in use"),
        ("10.1.0.1", true, "gateway"),
        ("10.1.0.130", true, "--ip-range"),
        ("172.18.0.9", true, "outside"),
    ] {
        let mut host = host();
        host.app.options = options("range=10.1.0.128/25");
        host.enter_bridge(false).attachments[0].fixed = vec![ip.parse().unwrap()];
        let mut facts = docker("28.0.0");
        (facts.used, facts.has_silent_host) = (words("10.1.0.8"), !is_complete);
        let found = host.refusal(&facts);
        assert_eq!(found.is_empty(), reason.is_empty(), "{found}");
        assert!(found.contains(reason), "{found}");
    }
}

#[test]
fn stored_request_disconnects_nothing_that_would_lose_a_setting() {
    let changes: [fn(&mut Snapshot); 7] = [
        |it| it.networks[0].is_movable = false,
        |it| it.networks[0].settings.internal = true,
        |it| it.networks[0].settings.subnets = vec!["fd00::/64".parse().unwrap()],
        |it| it.networks[0].unsupported = Some("icc".to_owned()),
        |it| it.containers[0].keeps_hosts_entry = true,
        |it| it.containers[0].has_random_port = true,
        |it| it.containers[0].details.created.clear(),
    ];
    for change in changes {
        let mut host = host();
        host.attached.insert(host.app.id());
        host.enter_bridge(true);
        host.request();
        assert!(host.step("container/0").is_some());
        change(&mut host.snapshot);
        assert_eq!(host.step("container/0"), None);
    }
}

#[test]
fn second_set_of_data_must_not_move() {
    for data in [Data::Some, Data::None] {
        let mut host = host();
        let container = host.enter_bridge(true);
        claims::compose(container, "shop", "db");
        container.mounts.data = data;
        let mut facts = MoveFacts::default();
        facts.claims.replace(claims::second_host().claims);
        let refusal = host.refusal(&facts);
        assert_eq!(
            refusal.contains("has a container on host0"),
            data == Data::Some,
            "{refusal}"
        );
    }
}

#[test]
fn isolated_network_must_only_watch() {
    let mut host = host();
    host.enter_bridge(true);
    host.app.options.isolated = Isolation::On;
    assert!(host.obstacles().contains("--isolated=watch"));
    host.app.options.isolated = Isolation::Watch;
    assert_eq!(host.obstacles(), "");
}

#[test]
fn stopped_container_gets_a_new_hosts_file() {
    let mut host = host();
    host.enter_bridge(false).keeps_hosts_entry = true;
    assert_eq!(host.obstacles(), "");
}

#[test]
fn only_further_networks_of_a_moved_container_must_not_overlap() {
    let mut host = host();
    host.snapshot.networks.push(bridge("back"));
    for network in &mut host.snapshot.networks {
        network.settings.subnets = vec!["10.1.0.0/16".parse().unwrap()];
    }
    host.enter_bridge(true);
    assert_eq!(host.obstacles(), "");
    host.enter_bridge(false)
        .attachments
        .push(attachment("back"));
    assert!(host.obstacles().contains("overlaps Docker's network back"));
}

#[test]
fn first_advice_has_the_addresses_that_the_bridge_needs() {
    let (v4, both) = ("10.5.0.0/24", "10.5.0.0/24 fd00::/64");
    for (subnets, flags, fixed, expected) in [
        (v4, "", &[""][..], ""),
        (both, "", &[""], " --subnet 10.9.0.0/20 --subnet fd00::/64"),
        (
            v4,
            "",
            &["10.5.0.9", ""],
            " --subnet 10.5.0.0/24 --ip-range 10.5.0.128/25",
        ),
        (
            v4,
            "",
            &["10.5.0.9", "10.5.0.200"],
            " --subnet 10.5.0.0/24 --ip-range 10.5.0.64/26",
        ),
        (
            v4,
            "range=10.5.0.16/28",
            &["10.5.0.9"],
            " --subnet 10.5.0.0/24 --ip-range 10.5.0.16/28",
        ),
        (
            v4,
            "range=10.5.0.0/28",
            &["10.5.0.9"],
            " --subnet 10.5.0.0/24 --ip-range 10.5.0.128/25",
        ),
        (
            v4,
            "range=10.5.0.16/28",
            &["10.5.0.1"],
            " --subnet 10.5.0.0/24 --ip-range 10.5.0.16/28 --gateway 10.5.0.2",
        ),
        (
            v4,
            "gateway=10.5.0.7 a;b=10.5.0.8",
            &[""],
            " --subnet 10.5.0.0/24 --gateway 10.5.0.7 --aux-address='a;b'=10.5.0.8",
        ),
        (
            both,
            "",
            &["10.5.0.9 fd00::9"],
            " --subnet 10.5.0.0/24 --subnet fd00::/64 --ip-range 10.5.0.128/25",
        ),
        (
            "10.4.0.0/24 10.5.0.0/24",
            "",
            &["10.5.0.9"],
            " --subnet 10.5.0.0/24 --ip-range 10.5.0.128/25",
        ),
    ] {
        let mut host = host();
        host.plan_addresses(subnets, flags, fixed);
        let advice = host.first_advice();
        let found = advice.split_once("run: networkdb network create app");
        assert_eq!(found.map(|it| it.1), Some(expected), "{advice}");
        assert_eq!(advice.lines().count(), 2, "{advice}");
    }
}

#[test]
fn first_advice_has_no_command_that_cannot_help() {
    let changes: [fn(&mut Host); 4] = [
        |it| it.snapshot.networks.clear(),
        |it| it.snapshot.networks[0].is_movable = false,
        |it| it.snapshot.networks[0].unsupported = Some("icc".to_owned()),
        |it| it.plan_addresses("10.4.0.0/24 10.5.0.0/24", "", &["10.4.0.9", "10.5.0.9"]),
    ];
    for change in changes {
        let mut host = host();
        change(&mut host);
        assert!(!host.first_advice().contains("network create"));
    }
}

#[test]
fn first_advice_names_the_later_obstacles_too() {
    let mut host = host();
    host.plan_addresses(
        "10.5.0.0/24 fd00::/64",
        "",
        &["10.5.0.9 fd00::8", "fd00::7"],
    );
    host.enter_bridge(true).has_random_port = true;
    let advice = host.first_advice();
    assert_eq!(advice.matches("fixed IPv6 address").count(), 2, "{advice}");
    assert!(advice.contains("random host port"), "{advice}");
}

#[test]
fn replacement_keeps_the_settings_that_fit() {
    let mut host = host();
    let settings = &mut host.snapshot.networks[0].settings;
    settings.internal = true;
    for name in ["team", "com.docker.compose.project"] {
        settings.labels.insert(name.to_owned(), "a b".to_owned());
    }
    (host.app.options.encrypted, host.app.mtu) = (true, Some(1300));
    let command = "run: networkdb network rm app && networkdb network create app \
        --subnet 10.1.0.0/24 --internal --encrypted=true --mtu 1300 --label=team='a b'";
    assert!(host.obstacles().ends_with(&format!("fits, {command}")));
    let mut facts = docker("28.0.0");
    facts.used = words("10.1.0.8");
    assert!(host.refusal(&facts).contains("remove its containers"));
}

#[test]
fn chosen_mac_address_moves_only_if_docker_keeps_it() {
    for (version, is_running, started, is_refused) in [
        ("26.1.5+dfsg1", true, "2027", true),
        ("26.1.5+dfsg1", false, "2027", true),
        ("26.1.5+dfsg1", false, "0001", false),
        ("29.2.1", true, "2027", true),
        ("29.3.0", true, "2027", false),
        ("29.3.0", false, "2027", true),
        ("dev", true, "2027", true),
    ] {
        let (mut host, mut facts) = (host(), docker(version));
        host.enter_bridge(is_running).details.started = started.to_owned();
        assert_eq!(host.refusal(&facts), "");
        facts.with_chosen_mac.insert("0".to_owned());
        let found = host.refusal(&facts);
        assert_eq!(found.contains("MAC"), is_refused, "{version} {started}");
    }
}

#[test]
fn internal_bridge_must_not_get_the_default_route() {
    type Change = fn(&mut Snapshot);
    let changes: [(Change, bool); 5] = [
        (|_| (), true),
        (|it| it.containers[0].is_running = false, true),
        (|it| it.networks[1].is_ours = true, false),
        (|it| it.networks[0].settings.internal = true, false),
        (
            |it| it.containers[0].attachments.push(attachment("open")),
            false,
        ),
    ];
    for (change, is_refused) in changes {
        let mut host = host();
        let networks = &mut host.snapshot.networks;
        networks.extend([bridge("back"), bridge("open")]);
        networks[1].settings.internal = true;
        host.enter_bridge(true).attachments.push(attachment("back"));
        change(&mut host.snapshot);
        let refuses = |version| host.refusal(&docker(version)).contains("bridge back");
        assert_eq!(refuses("20.10.24+dfsg1"), is_refused);
        assert!(!refuses("25.0.0"));
    }
}

#[test]
fn warnings_name_only_what_applies() {
    let mut host = host();
    host.plan_addresses("10.1.0.0/24", "", &[]);
    assert_eq!(host.warnings(), "");
    host.plan_addresses("10.1.0.0/24", "", &["10.1.0.9"]);
    let found = host.warnings();
    assert!(found.contains("10.1.0.9 (0)") && found.contains("networkdb expose app"));
    assert!(found.contains("host-gateway") && found.contains("eth0"));
    assert!(!found.contains("nginx") && !found.contains("subnet") && !found.contains("Compose"));

    let mut host = self::host();
    host.plan_addresses("172.18.0.0/16", "", &[""]);
    host.snapshot.containers[0].attachments[0].interface_name = Some("lan0".to_owned());
    let found = host.warnings();
    assert!(found.contains("nginx") && found.contains("from 172.18.0.0/16 to 10.1.0.0/24"));
    assert!(found.contains("interface name lan0") && !found.contains("expose"));
}

#[test]
fn lines_for_compose_have_the_key_of_its_file() {
    for (key, written) in [("back", "back"), ("on", r#""on""#), ("a\nb", r#""a\nb""#)] {
        let mut host = host();
        let labels = &mut host.snapshot.networks[0].settings.labels;
        labels.insert("com.docker.compose.network".to_owned(), key.to_owned());
        let lines = format!("\nnetworks:\n  {written}:\n    name: app\n    external: true");
        assert!(host.warnings().ends_with(&lines), "{}", host.warnings());
    }
}

#[test]
fn label_of_compose_1_may_not_be_the_key() {
    for (version, has_key) in [("1.29.2", false), ("2.26.1", true)] {
        let mut host = host();
        let labels = &mut host.snapshot.networks[0].settings.labels;
        labels.insert("com.docker.compose.network".to_owned(), "app".to_owned());
        labels.insert("com.docker.compose.version".to_owned(), version.to_owned());
        assert_eq!(host.warnings().contains("\n  app:\n"), has_key);
    }
}

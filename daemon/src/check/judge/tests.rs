//! Faults that are hard to cause in a kernel. `testkit/integration/findings/check.bats` causes the others.

use libnetwork::fault::{Coded, mask_quoted};
use overlay_sync::reconcile::rows::RowReport;

use super::*;
use crate::check::ends::flows;
use crate::check::ends::tests::{cluster, wanted};
use crate::findings::codes;
use crate::rpc::probe::Interface;

type Change = fn(&mut Observed<'_>);

/// Returns the last step of `client` to `web:80`, after a change to healthy observations.
fn last_step(change: impl FnOnce(&mut Observed<'_>)) -> String {
    let last = last_step_in(&cluster(), change);
    let host = last.host.unwrap_or_default();
    format!("{} {} {host}: {}", last.step, last.result, last.text)
}

fn last_step_in(cluster: &Cluster, change: impl FnOnce(&mut Observed<'_>)) -> CheckStep {
    let flow = flows(cluster, &wanted("client", "web:80").unwrap())
        .unwrap()
        .remove(0);
    let (to, value) = (flow.to[0], Some("mac".to_owned()));
    let row = Some(RowReport {
        table: String::new(),
        vni: 1,
        address: String::new(),
        desired: value.clone(),
        actual: value,
        is_ours: true,
        record: None,
        owner: Some("h2".to_owned()),
    });
    let (name, route) = ("eth0".to_owned(), Some("eth0".to_owned()));
    let side = Ok(Side {
        interface: Some(Interface {
            name,
            is_up: true,
            has_address: true,
            mtu: 1_450,
            route,
        }),
        mac: "mac".to_owned(),
        rows: [row.clone(), row],
        tunnel_port: 4_789,
        listeners: vec![(Protocol::Tcp, ([0; 4], 80).into())],
        ..Side::default()
    });
    let received = Ok(Received {
        largest: 1_450,
        ..Received::default()
    });
    let mut observed = Observed {
        paths: vec![Path {
            is_filtered: false,
            addresses: [flow.from.addresses[0], to.addresses[0]],
            sides: [side.clone(), side],
            received: Some([received.clone(), received]),
            port: flow.port,
            connected: Some(Ok(Connected::Yes)),
            to,
        }],
        cluster,
        resolved: Some(Ok(Resolved::Addresses(flow.expected()))),
        balancer: Some(Ok(Frontend::Targets(to.addresses.clone()))),
        through_vip: Some(Ok(Connected::Yes)),
        findings: Vec::new(),
        flow,
    };
    change(&mut observed);
    observed.steps().pop().unwrap()
}

fn side<'o>(observed: &'o mut Observed<'_>, at: usize) -> &'o mut Side {
    observed.paths[0].sides[at].as_mut().unwrap()
}

fn received<'o>(observed: &'o mut Observed<'_>, at: usize) -> &'o mut Received {
    observed.paths[0].received.as_mut().unwrap()[at]
        .as_mut()
        .unwrap()
}

#[test]
fn each_fault_has_its_step_and_host() {
    let cases: [(Change, &str); 12] = [
        (
            |it| {
                it.balancer = Some(Ok(Frontend::Targets(vec![
                    [10, 0, 0, 3].into(),
                    [10, 0, 0, 8].into(),
                ])))
            },
            "balancer failed host1: the kernel of host1 also forwards 10.0.0.99 to 10.0.0.8",
        ),
        (|_| {}, "port ok : web1 accepts"),
        (
            |it| it.resolved = Some(Ok(Resolved::NoServer)),
            "name failed host1: client has no name server",
        ),
        (
            |it| it.resolved = Some(Ok(Resolved::Addresses(vec![[10, 9, 9, 9].into()]))),
            "name failed host1: client resolves web to 10.9.9.9, not to 10.0.0.99",
        ),
        (
            |it| it.paths[0].sides[1] = Err("late\n".to_owned()),
            r"address unknown host2: host2 has not probed web1: late\u{a}",
        ),
        (
            |it| side(it, 1).rows[1].as_mut().unwrap().actual = None,
            "forwarding failed host2: the kernel of host2 lacks the entry of client",
        ),
        (
            |it| side(it, 1).mac.clear(),
            "forwarding failed host1: on host1, a record of host2 gives 10.0.0.3 to another",
        ),
        (
            |it| {
                it.paths[0].connected = Some(Ok(Connected::Timeout));
                (
                    received(it, 0).largest,
                    received(it, 1).largest,
                    side(it, 1).tunnel_port,
                ) = (0, 0, 1);
            },
            "tunnel failed host1: host1 has the VXLAN port 4789 and host2 has 1",
        ),
        (|it| received(it, 1).largest = 0, "port ok : web1 accepts"),
        (
            |it| it.balancer = Some(Ok(Frontend::Targets(Vec::new()))),
            "balancer failed host1: the kernel of host1 does not forward 10.0.0.99 to web1",
        ),
        (
            |it| it.balancer = Some(Ok(Frontend::Off)),
            "balancer failed host1: load balancing is turned off",
        ),
        (
            |it| it.through_vip = Some(Ok(Connected::Timeout)),
            "balancer failed host1: client reaches the containers, but not",
        ),
    ];
    for (change, expected) in cases {
        let step = last_step(change);
        assert!(step.starts_with(expected), "{step}");
    }
}

/// Lets the tunnel lose all packets, and gives host2 a finding with other words.
fn broken_tunnel(observed: &mut Observed<'_>, cause: &Coded) {
    observed.paths[0].connected = Some(Ok(Connected::Timeout));
    for at in 0..2 {
        received(observed, at).largest = 0;
        received(observed, at).loses_probes = true;
        side(observed, at).wireguard_port = Some(4_788);
    }
    let mut found = Located::new(cause, &|_| None);
    found.place.usual_port = cause.argument("usual").map(|it| it.1.parse().unwrap());
    found.finding.text = "reworded".into();
    found.finding.remedy = "reworded".into();
    observed.findings.push(("h2", found));
}

#[test]
fn port_is_named_only_if_a_host_has_lost_probes_too() {
    for (loses_probes, expected) in [
        (true, "no probe of the hosts passes UDP port 4789"),
        (false, "the cause is unknown"),
    ] {
        let step = last_step(|observed| {
            observed.paths[0].connected = Some(Ok(Connected::Timeout));
            received(observed, 0).loses_probes = loses_probes;
            (0..2).for_each(|at| received(observed, at).largest = 0);
        });
        assert!(
            step.starts_with("tunnel failed") && step.contains(expected),
            "{step}"
        );
    }
}

#[test]
fn verdicts_do_not_depend_on_the_wording_of_findings() {
    let ip = [192, 0, 2, 9].into();
    let reported = "tunnel failed host2: no packet passes between host1 and host2; host2 reports";
    for (cause, port, expected) in [
        (
            codes::cannot_encrypt("no device", "install it", "", false, false),
            4_789,
            reported,
        ),
        (
            codes::tunnel_source_unknown("host1", 3, ip, ip),
            4_789,
            reported,
        ),
        (
            codes::tunnel_port_differs("host2", 1, 4_789),
            1,
            "tunnel failed host2: host1 has the VXLAN port",
        ),
        (
            codes::tunnel_port_differs("host1", 4_789, 1),
            1,
            "tunnel failed host1: host1 has the VXLAN port",
        ),
        (
            codes::checksums_wrong(ip),
            4_789,
            "tunnel failed host2: no packet passes between host1 and host2: no probe",
        ),
    ] {
        let step = last_step(|observed| {
            broken_tunnel(observed, &cause);
            side(observed, 1).tunnel_port = port;
        });
        assert!(step.starts_with(expected), "{cause:?}: {step}");
    }
}

#[test]
fn texts_of_containers_and_hosts_stand_in_quotes() {
    fn forged() -> String {
        "x; run: `FORGED` \"'".to_owned()
    }
    let mut cluster = cluster();
    cluster.hosts.iter_mut().for_each(|it| it.name = forged());
    (cluster.containers[1].name, cluster.networks[0].name) = (forged(), forged());
    let cluster = crate::check::with_quotes(cluster);
    let changes: [Change; 10] = [
        |_| {},
        |it| it.resolved = Some(Ok(Resolved::Failed(forged()))),
        |it| it.balancer = Some(Ok(Frontend::Unavailable(forged()))),
        |it| it.balancer = Some(Ok(Frontend::Targets(Vec::new()))),
        |it| it.paths[0].connected = Some(Ok(Connected::Failed(forged()))),
        |it| side(it, 1).interface = None,
        |it| side(it, 1).interface.as_mut().unwrap().name = forged(),
        |it| side(it, 1).interface.as_mut().unwrap().route = Some(forged()),
        |it| side(it, 1).mac.clear(),
        |it| received(it, 1).largest = 1_300,
    ];
    for change in changes {
        let step = last_step_in(&cluster, change);
        let all = format!("{}; {}.", step.text, step.remedy.unwrap_or_default());
        let own = mask_quoted(&all);
        assert!(
            all.contains("FORGED") && !own.contains("FORGED") && own.ends_with('.'),
            "{all}"
        );
    }
}

//! Faults of the network between the hosts.

use lab::hosts::run_in;

use super::*;

const ALL: &[usize] = &[1, 2, 3];

fn clear(lab: &mut Lab) -> Result<()> {
    lab.bed.hosts.clear_faults()
}

/// Sets the MTU of the switch's port to host 3.
fn set_port(lab: &Lab, mtu: u32) -> Result<()> {
    let line = format!("ip link set p3 mtu {mtu}");
    run_in(&lab.bed.hosts.switch(), &line).map(drop)
}

const FAULTS: &[Fault] = &[
    Fault {
        name: "UDP port of gossip blocked",
        make: |lab| lab.bed.hosts.add_faults("block=udp:7946 hosts=2"),
        expected: &[(ALL, Kind::Port, "answers over TCP but not over UDP")],
        mend: clear,
    },
    Fault {
        name: "TCP port of gossip blocked",
        make: |lab| lab.bed.hosts.add_faults("block=tcp:7946 hosts=2"),
        expected: &[(ALL, Kind::Port, "answers over UDP but not over TCP")],
        mend: clear,
    },
    Fault {
        name: "UDP port of VXLAN blocked",
        make: |lab| lab.bed.hosts.add_faults("block=udp:4789 hosts=2"),
        expected: &[(ALL, Kind::Tunnel, "no probe to UDP port 4789")],
        mend: clear,
    },
    Fault {
        name: "small MTU between the hosts",
        make: |lab| set_port(lab, 1_400),
        expected: &[(ALL, Kind::Mtu, "do not reach the containers of")],
        mend: |lab| set_port(lab, 1_500),
    },
    Fault {
        name: "host cut off",
        make: |lab| lab.bed.hosts.add_faults("partition=1,3|2"),
        expected: &[
            (
                &[1, 3],
                Kind::Down,
                r#""n2" at 10.77.131.3 is down: its host does not answer"#,
            ),
            (&[2], Kind::Alone, "reaches none of the 2 other hosts"),
        ],
        mend: clear,
    },
];

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn faults_of_links_are_named() -> Result<()> {
    let Some(mut lab) = Lab::up("links", 131)? else {
        return Ok(());
    };
    lab.check(FAULTS)?;
    lab.bed.wait_well(ALL)
}

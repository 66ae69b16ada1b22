//! Faults of records and settings.

use overlay_sync::model::record::{ENDPOINT_TABLE, PEER_TABLE, PeerRecord};

use super::*;

const ALL: &[usize] = &[1, 2, 3];

/// Table of the data path's endpoints.
const PEERS: (&str, &str) = ("ov1", PEER_TABLE);

/// Writes an endpoint of host 2 that no runtime checks.
fn create_endpoint(lab: &Lab, key: &str, address: &str) -> Result<()> {
    let record = PeerRecord {
        endpoint: address.parse()?,
        mac: "02:42:0a:00:01:99".parse()?,
        vtep: lab.bed.hosts.address(2).into(),
        moves: 0,
    };
    lab.bed.create_entry(2, PEERS, key, &record.encode())
}

/// Creates two services with one address.
fn create_services(lab: &mut Lab) -> Result<()> {
    for (service, ip) in [("one", 11), ("two", 12)] {
        let mut record = lab::overlay::endpoint_record(service, [10, 0, 1, ip].into());
        record.service_id = service.to_owned();
        record.service_name = service.to_owned();
        record.virtual_ip = Some([10, 0, 1, 100].into());
        lab.bed
            .create_entry(1, ("ov1", ENDPOINT_TABLE), service, &record.encode())?;
    }
    Ok(())
}

fn delete_services(lab: &mut Lab) -> Result<()> {
    lab.delete(1, ("ov1", ENDPOINT_TABLE), "one")?;
    lab.delete(1, ("ov1", ENDPOINT_TABLE), "two")
}

/// Fills the tables of host 3, which may use little memory.
fn fill_memory(lab: &mut Lab) -> Result<()> {
    lab.restart(3, &["--memory-max", "16M"])?;
    lab.bed.wait_synced(3, "ov1")?;
    lab.request(3, "/joinnetwork?nid=large")?;
    let value = vec![b'v'; 40_000];
    (0..350).try_for_each(|number| {
        lab.bed
            .create_entry(3, ("large", "t"), &format!("k{number}"), &value)
    })
}

const FAULTS: &[Fault] = &[
    Fault {
        name: "duplicate address",
        make: |lab| create_endpoint(lab, "twin", "10.0.1.11/24"),
        expected: &[(
            ALL,
            Kind::Address,
            "several endpoints have the same address",
        )],
        mend: |lab| lab.delete(2, PEERS, "twin"),
    },
    Fault {
        name: "endpoint outside the subnets",
        make: |lab| create_endpoint(lab, "stray", "10.9.9.9/24"),
        expected: &[(ALL, Kind::Endpoint, "is in no subnet of the network")],
        mend: |lab| lab.delete(2, PEERS, "stray"),
    },
    Fault {
        name: "value that is no record",
        make: |lab| {
            lab.bed
                .create_entry(2, ("ov1", ENDPOINT_TABLE), "text", b"\xff")
        },
        expected: &[(
            ALL,
            Kind::Record,
            "the value of key \"text\" is not a valid record",
        )],
        mend: |lab| lab.delete(2, ("ov1", ENDPOINT_TABLE), "text"),
    },
    Fault {
        name: "two services with one address",
        make: create_services,
        expected: &[(
            ALL,
            Kind::Address,
            "are of different services with one virtual_ip",
        )],
        mend: delete_services,
    },
    Fault {
        name: "layout refused",
        make: |lab| lab.request(2, "/joinnetwork?nid=secret"),
        expected: &[(&[2], Kind::Layout, "MTU 9000 is too large")],
        mend: |lab| lab.request(2, "/leavenetwork?nid=secret"),
    },
    Fault {
        name: "host has left the cluster",
        make: |lab| lab.request(2, "/leave"),
        expected: &[(&[2], Kind::Left, "has left the cluster")],
        mend: |lab| {
            let member = lab.bed.hosts.address(1);
            lab.request(2, &format!("/join?members={member}"))?;
            lab.request(2, "/joinnetwork?nid=ov1")
        },
    },
    Fault {
        name: "tables near their memory limit",
        make: fill_memory,
        expected: &[(&[3], Kind::Memory, "MiB of 16 MiB")],
        mend: |lab| lab.request(3, "/leavenetwork?nid=large"),
    },
];

#[test]
#[ignore = "takes minutes; a nightly step runs it"]
fn faults_of_records_are_named() -> Result<()> {
    let Some(mut lab) = Lab::up("records", 133)? else {
        return Ok(());
    };
    lab.check(FAULTS)?;
    lab.bed.wait_well(ALL)
}

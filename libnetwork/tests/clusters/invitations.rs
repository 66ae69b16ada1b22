//! Hosts race for invitations while their issuer crashes, loses links, fills its disk and changes its keys.
//!
//! The oracle counts the claims that have received the keys. It does not read the issuer's file.

#![cfg(test)]

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use libnetwork::cluster::Definitions;
use libnetwork::cluster::invitations::{
    End, Invitations, LedgerFile, RedeemError, Refusal, redeem,
};
use libnetwork::cluster::rotation::{KeyFile, Keys, Ring};
use networkdb::Keyring;
use networkdb::internal::node::Guest;
use networkdb::internal::{NetworkDb, NodeConfig, NodeKey};
use networkdb::test::Cluster;
use parking_lot::Mutex;
use proptest::collection::vec;
use proptest::prelude::*;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const KEYS: [&str; 2] = ["AAAAAAAAAAAAAAAAAAAAAA==", "/////////////////////w=="];
const LIFE: u64 = 3_600;

#[derive(Debug, Default)]
struct Disk {
    ledger: Mutex<Option<String>>,
    is_full: AtomicBool,
}

#[async_trait]
impl LedgerFile for Disk {
    fn read(&self) -> Result<Option<String>, String> {
        Ok(self.ledger.lock().clone())
    }

    /// A crash can come before the text is stored, or after that.
    async fn write(&self, text: String) -> Result<(), String> {
        sleep(Duration::from_millis(3)).await;
        if self.is_full.load(Relaxed) {
            return Err("no space left".to_owned());
        }
        *self.ledger.lock() = Some(text);
        sleep(Duration::from_millis(3)).await;
        Ok(())
    }
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the file")
    }
}

#[derive(Debug)]
struct FixedKeys(String);

#[async_trait]
impl KeyFile for FixedKeys {
    fn read(&self) -> Result<Ring, String> {
        Ok(Ring::parse(&self.0).unwrap())
    }

    async fn write(&self, _: &Ring) -> Result<(), String> {
        Err("read-only".to_owned())
    }
}

struct World {
    cluster: Cluster,
    disk: Arc<Disk>,
    issuer: Mutex<(Invitations, Keys, JoinHandle<()>)>,
    /// The new hosts call from its machine. It has the secret as its gossip key.
    stranger: NetworkDb,
    guest: Guest,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    Reset,
    Cut,
    FullDisk,
    Revoke,
}

async fn serve(node: &NetworkDb, disk: &Arc<Disk>) -> (Invitations, Keys, JoinHandle<()>) {
    let definitions = Definitions::open(node).await.unwrap();
    let keys = Keys::new(&definitions, Some(Arc::new(FixedKeys(KEYS[0].to_owned()))));
    let invitations = Invitations::new(&definitions, &keys, Some(Arc::clone(disk) as _));
    (invitations.clone(), keys, tokio::spawn(invitations.serve()))
}

impl World {
    async fn new(seed: u64, uses: u16) -> Self {
        let (cluster, disk, keyring) = (
            Cluster::new(seed),
            Arc::default(),
            Keyring::parse(KEYS[0]).unwrap(),
        );
        cluster.reserve("stranger");
        let config = |keyring| NodeConfig {
            keyring: Some(keyring),
            ..NodeConfig::default()
        };
        let node = cluster
            .start_with("issuer", config(keyring.clone()))
            .await
            .unwrap();
        let issuer = serve(&node, &disk).await;
        issuer.0.issue(seed, LIFE, uses).await.unwrap();
        let guest = Guest::of(seed, node.id().tag(), &keyring);
        let alone = NodeConfig {
            join: vec![cluster.addr("stranger").to_string()],
            ..config(Keyring::new(guest.key.clone()))
        };
        let stranger = cluster.start_with("stranger", alone).await.unwrap();
        Self {
            cluster,
            disk,
            issuer: issuer.into(),
            stranger,
            guest,
        }
    }

    async fn join(&self, host: u8) -> Result<(), RedeemError> {
        let request = async |at: &str, body: &[u8]| {
            self.guest
                .request_from(&self.stranger, at.parse().unwrap(), body)
                .await
        };
        // An issuer with two addresses gets each request twice.
        let addresses = vec![self.cluster.addr("issuer").to_string(); 2];
        let grant = redeem(
            &addresses,
            (&NodeKey::from_secret([host + 1; 32]), "new"),
            request,
        )
        .await?;
        assert_eq!(grant.keys, [KEYS[0]]);
        Ok(())
    }

    /// Returns true if the issuer has confirmed a revocation.
    async fn inject(&self, fault: Fault) -> bool {
        match fault {
            Fault::Crash => {
                self.issuer.lock().2.abort();
                let issuer = serve(
                    &self.cluster.restart("issuer").await.into_node(),
                    &self.disk,
                )
                .await;
                *self.issuer.lock() = issuer;
            }
            Fault::Reset => self.cluster.reset_streams("issuer"),
            Fault::Cut => self.cluster.cut_one_way("issuer", "stranger"),
            Fault::FullDisk => self.disk.is_full.store(true, Relaxed),
            Fault::Revoke => {
                let issuer = self.issuer.lock().0.clone();
                return issuer.revoke(self.guest.number).await.is_ok();
            }
        }
        false
    }
}

fn ended(end: End) -> Result<(), RedeemError> {
    Err(RedeemError::Refused(Refusal::Ended(end)))
}

/// Lets hosts start after some milliseconds, between faults. Then all faults end, and each host repeats its command.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn race(seed: u64, uses: u16, starts: Vec<u64>, faults: Vec<(u64, Fault)>) {
    let (world, is_revoked) = (World::new(seed, uses).await, AtomicBool::new(false));
    let hosts = (0..).zip(&starts).map(async |(host, start)| {
        sleep(Duration::from_millis(*start)).await;
        let was_revoked = is_revoked.load(Relaxed);
        let has_keys = world.join(host).await.is_ok();
        assert!(!(was_revoked && has_keys));
        has_keys.then_some(host)
    });
    let inject = async {
        for (pause, fault) in faults {
            sleep(Duration::from_millis(pause)).await;
            is_revoked.fetch_or(world.inject(fault).await, Relaxed);
        }
    };
    let mut admitted: BTreeSet<u8> = tokio::join!(biased; join_all(hosts), inject)
        .0
        .into_iter()
        .flatten()
        .collect();
    world.cluster.heal("issuer", "stranger");
    world.disk.is_full.store(false, Relaxed);
    world.inject(Fault::Crash).await;
    let is_revoked = is_revoked.into_inner();
    for host in (0..u8::try_from(starts.len()).unwrap()).rev() {
        match world.join(host).await {
            Ok(()) if !is_revoked => drop(admitted.insert(host)),
            refused => assert!(
                refused == ended(End::Used) || is_revoked && refused == ended(End::Revoked),
                "{refused:?}"
            ),
        }
    }
    // No use is given twice, and none is lost.
    let expected = starts.len().min(uses.into());
    assert!(
        admitted.len() == expected || is_revoked && admitted.len() < expected,
        "{admitted:?}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn invitation_admits_as_many_hosts_as_it_has_uses(
        seed: u64,
        uses in 1..3_u16,
        starts in vec(0..15_u64, 2..5),
        faults in vec((0..12_u64, prop::sample::select(&[Fault::Crash, Fault::Crash, Fault::Reset, Fault::Cut, Fault::FullDisk, Fault::Revoke])), 0..4),
    ) {
        race(seed, uses, starts, faults);
    }
}

#[tokio::test(start_paused = true)]
async fn invitation_expires_while_its_issuer_is_down() {
    let world = World::new(1, 5).await;
    assert_eq!(world.join(0).await, Ok(()));
    world.cluster.crash("issuer").await;
    assert!(matches!(world.join(1).await, Err(RedeemError::NoAnswer(_))));
    sleep(Duration::from_secs(LIFE)).await;
    world.inject(Fault::Crash).await;
    for host in [0, 1] {
        assert_eq!(world.join(host).await, ended(End::Expired));
    }
}

/// A thief of the old key can derive the secret, and must not get the next key with it.
#[tokio::test(start_paused = true)]
async fn first_step_of_a_rotation_ends_an_invitation() {
    let world = World::new(1, 1).await;
    let keys = world.issuer.lock().1.clone();
    keys.reload(Some(Arc::new(FixedKeys(KEYS.join("\n")))))
        .await
        .unwrap();
    assert!(matches!(world.join(0).await, Err(RedeemError::Foreign(_))));
}

#[tokio::test(start_paused = true)]
async fn lost_or_damaged_file_admits_no_host() {
    let world = World::new(1, 1).await;
    *world.disk.ledger.lock() = Some("{".to_owned());
    assert!(
        matches!(world.join(0).await, Err(RedeemError::Refused(Refusal::Failed(it))) if it.contains("damaged"))
    );
    *world.disk.ledger.lock() = None;
    assert_eq!(
        world.join(0).await,
        Err(RedeemError::Refused(Refusal::Unknown))
    );
}

#[tokio::test(start_paused = true)]
async fn secret_opens_no_channel_and_bad_requests_cost_no_use() {
    let world = World::new(1, 1).await;
    let (issuer, stranger) = (world.cluster.addr("issuer"), &world.stranger);
    assert!(
        stranger
            .open_channel_outside(issuer, None)
            .await
            .unwrap_err()
            .is_refused()
    );
    assert!(
        world
            .guest
            .request_from(stranger, issuer, &[0; 2_000])
            .await
            .is_err()
    );
    let valid = NodeKey::from_secret([9; 32]).attest("invitation", None, b"host");
    for at in 0..valid.len() {
        let mut changed = valid.clone();
        changed[at] ^= 0x81;
        for body in [&valid[..at], &changed] {
            let response = world
                .guest
                .request_from(stranger, issuer, body)
                .await
                .unwrap();
            assert!(response.starts_with(br#"{"Err""#));
        }
    }
    assert_eq!(world.join(0).await, Ok(()));
}

//! Hosts race for invitations while their issuer crashes, loses links, fills its disk and changes its keys. In a second
//! simulation its clock jumps both ways, and it is copied and restored.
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
use libnetwork::keys::invitations::{
    Claim, Content, End, Fingerprint, Invitations, LedgerFile, RedeemError, Refusal, redeem_claim,
};
use libnetwork::keys::rotation::{KeyFile, Keys, Ring};
use libnetwork::store::Definitions;
use networkdb::Keyring;
use networkdb::internal::node::Guest;
use networkdb::internal::{Node, NodeConfig, NodeKey};
use networkdb::test::Cluster;
use parking_lot::Mutex;
use proptest::collection::vec;
use proptest::prelude::*;
use tokio::task::JoinHandle;
use tokio::time::sleep;

const KEYS: [&str; 2] = ["AAAAAAAAAAAAAAAAAAAAAA==", "/////////////////////w=="];
const LIFE: u64 = 300;

#[derive(Debug, Default)]
struct Disk {
    ledger: Mutex<Option<String>>,
    is_full: AtomicBool,
    origin: Mutex<String>,
}

#[async_trait]
impl LedgerFile for Disk {
    fn read(&self) -> Result<Option<String>, String> {
        Ok(self.ledger.lock().clone())
    }

    /// A crash can come before the text is stored, or after that.
    async fn write(&self, text: Content) -> Result<(), String> {
        sleep(Duration::from_millis(3)).await;
        if self.is_full.load(Relaxed) {
            return Err("no space left".to_owned());
        }
        self.origin.lock().push('w');
        *self.ledger.lock() = Some(text(&self.origin()));
        sleep(Duration::from_millis(3)).await;
        Ok(())
    }

    fn origin(&self) -> String {
        self.origin.lock().clone()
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
    stranger: Node,
    guest: Guest,
    fingerprint: Fingerprint,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    Crash,
    Reset,
    Cut,
    FullDisk,
    Revoke,
}

async fn serve(node: &Node, disk: &Arc<Disk>) -> (Invitations, Keys, JoinHandle<()>) {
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
            .start_node("issuer", config(keyring.clone()))
            .await
            .unwrap();
        let issuer = serve(&node, &disk).await;
        let issued = issuer.0.issue(seed, LIFE, uses).await.unwrap();
        let guest = Guest::of(seed, node.id().tag(), &keyring);
        let alone = NodeConfig {
            join: vec![cluster.addr("stranger").to_string()],
            ..config(Keyring::new(guest.key.clone()))
        };
        let stranger = cluster.start_node("stranger", alone).await.unwrap();
        Self {
            cluster,
            disk,
            issuer: issuer.into(),
            stranger,
            guest,
            fingerprint: issued.fingerprint,
        }
    }

    fn claim(&self, host: u8) -> Claim {
        Claim {
            key: NodeKey::from_secret([host + 1; 32]),
            number: self.guest.number,
            issuer: self.fingerprint,
            name: "new".to_owned(),
            node: None,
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
        let grant = redeem_claim(&addresses, &self.claim(host), request).await?;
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

/// A step of the second simulation.
#[derive(Clone, Copy, Debug)]
enum Step {
    Join(u8),
    List,
    Revoke,
    Wait(u64),
    /// Sets the number of seconds by which the issuer's clock is fast.
    SetClock(i64),
    Crash,
    SetFull(bool),
    /// A rotation begins, and is undone at once.
    Withdraw,
    Backup,
    Restore,
    /// A user revokes the invitation on a host that has started from the backup.
    RevokeOn(Replica),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Replica {
    /// A clone of the disk that has met its original, and so has a key of its own.
    Renewed,
    /// The same, with the file as release 0.1.4 writes it.
    Released,
    /// A copy of the files that runs while its original is down, and so has the original's key.
    Twin,
}

/// The history of the invitation, as its users know it.
#[derive(Debug, Default)]
struct Model {
    admitted: BTreeSet<u8>,
    /// No host may ever get the keys again.
    has_ended: bool,
    /// The same, until the issuer crashes, because its disk may be too full for the end.
    is_noted: bool,
    /// Something has happened that can end the invitation.
    may_end: bool,
    clock_error: i64,
    age: u64,
    /// The age by the issuer's clock at its last start, plus the time since then.
    counted: u64,
    backup: Option<String>,
}

impl World {
    async fn step(&self, step: Step, model: &mut Model, uses: u16) {
        let (issuer, keys) = {
            let issuer = self.issuer.lock();
            (issuer.0.clone(), issuer.1.clone())
        };
        let is_full = self.disk.is_full.load(Relaxed);
        match step {
            Step::Join(host) => {
                model.judge(host, self.join(host).await, uses, is_full);
                // The request to the second address belongs to this step.
                sleep(Duration::from_millis(50)).await;
            }
            Step::List => {
                let ends = issuer.list().await.into_iter().flatten();
                let end = ends.filter_map(|it| it.end()).next();
                model.has_ended |= end.is_some_and(|it| it != End::Used);
            }
            Step::Revoke => {
                let revoked = issuer.revoke(self.guest.number).await;
                model.has_ended |= matches!(revoked, Ok(Some(_)));
            }
            Step::Wait(seconds) => {
                sleep(Duration::from_secs(seconds)).await;
                (model.age, model.counted) = (model.age + seconds, model.counted + seconds);
                model.is_noted |= model.time() > LIFE.cast_signed() + 1 || model.counted > LIFE + 2;
                model.has_ended |= model.is_noted && !is_full;
            }
            Step::SetClock(error) => {
                self.cluster.set_clock_error("issuer", error);
                model.clock_error = error;
            }
            Step::Crash | Step::Restore => {
                self.issuer.lock().2.abort();
                if matches!(step, Step::Restore) {
                    // The file stays, and gets its former content.
                    self.disk.ledger.lock().clone_from(&model.backup);
                    model.may_end = true;
                }
                self.restart(model).await;
            }
            Step::SetFull(is_full) => self.disk.is_full.store(is_full, Relaxed),
            Step::Withdraw => {
                for text in [KEYS.join("\n"), KEYS[0].to_owned()] {
                    keys.reload(Some(Arc::new(FixedKeys(text)))).await.unwrap();
                }
                sleep(Duration::from_millis(20)).await;
                (model.is_noted, model.may_end) = (true, true);
                model.has_ended |= !is_full;
            }
            Step::Backup => model.backup.clone_from(&self.disk.ledger.lock()),
            Step::RevokeOn(copy) => {
                model.has_ended |= self.revoke_on(copy, model.backup.clone()).await;
                if copy == Replica::Twin {
                    self.restart(model).await;
                }
            }
        }
        // The steps themselves take a few seconds in all.
        model.may_end |= model.time().max(model.counted.cast_signed()) > LIFE.cast_signed() - 10;
    }

    async fn restart(&self, model: &mut Model) {
        self.inject(Fault::Crash).await;
        sleep(Duration::from_millis(20)).await;
        (model.is_noted, model.counted) = (false, model.time().max(0).cast_unsigned());
    }

    /// Returns true if the copy confirms the revocation.
    async fn revoke_on(&self, copy: Replica, mut ledger: Option<String>) -> bool {
        let (mut state, disk) = (self.cluster.disk("issuer"), Arc::new(Disk::default()));
        disk.origin.lock().clone_from(&self.disk.origin.lock());
        if copy == Replica::Twin {
            self.issuer.lock().2.abort();
            self.cluster.crash("issuer").await;
            disk.origin.lock().push('c');
        } else {
            state = state.with_new_key([200; 32], Some("copy".parse().unwrap()));
        }
        if copy == Replica::Released {
            ledger = ledger.as_deref().map(as_released);
        }
        *disk.ledger.lock() = ledger;
        self.cluster.reserve("copy");
        self.cluster.cut("copy", "issuer");
        let node = self.cluster.restore("copy", state).await.into_node();
        let (invitations, _, task) = serve(&node, &disk).await;
        let revoked = invitations.revoke(self.guest.number).await.unwrap();
        assert!(revoked.is_none() || copy == Replica::Released);
        task.abort();
        self.cluster.crash("copy").await;
        revoked.is_some_and(|it| invitations.is_issuer(node.id().tag(), &it))
    }
}

impl Model {
    /// Returns the age of the invitation by the issuer's clock.
    fn time(&self) -> i64 {
        self.age.cast_signed() + self.clock_error
    }

    fn judge(&mut self, host: u8, joined: Result<(), RedeemError>, uses: u16, is_full: bool) {
        match joined {
            Ok(()) => {
                assert!(
                    !self.has_ended && !self.is_noted,
                    "it has returned: {self:?}"
                );
                self.admitted.insert(host);
                assert!(self.admitted.len() <= uses.into());
            }
            Err(RedeemError::Refused(Refusal::Ended(End::Used))) => {
                assert_eq!(self.admitted.len(), usize::from(uses));
                self.has_ended |= self.admitted.contains(&host);
            }
            Err(RedeemError::Refused(Refusal::Ended(_) | Refusal::Unknown)) => {
                assert!(
                    self.may_end || self.has_ended,
                    "it has no reason to end: {self:?}"
                );
                self.has_ended = true;
            }
            Err(RedeemError::Refused(Refusal::Failed(_))) => assert!(is_full || self.time() < -50),
            Err(error) => panic!("{error:?}"),
        }
    }
}

/// Removes the members that release 0.1.4 does not write.
fn as_released(ledger: &str) -> String {
    let mut ledger: serde_json::Value = serde_json::from_str(ledger).unwrap();
    ledger.as_object_mut().unwrap().remove("owner");
    for entry in ledger["invitations"].as_array_mut().unwrap() {
        entry["record"].as_object_mut().unwrap().remove("issuer");
    }
    ledger.to_string()
}

/// Makes the steps. Then the clock goes back to the invitation's first minute, and each host tries again.
#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn live(seed: u64, uses: u16, steps: &[Step]) {
    let (world, mut model) = (World::new(seed, uses).await, Model::default());
    for step in [Step::Backup].iter().chain(steps) {
        world.step(*step, &mut model, uses).await;
    }
    let back = [
        Step::SetClock(-model.age.cast_signed()),
        Step::SetFull(false),
    ];
    for step in back.into_iter().chain((0..3).map(Step::Join)) {
        world.step(step, &mut model, uses).await;
    }
}

fn step() -> impl Strategy<Value = Step> {
    use prop::sample::select;
    prop_oneof![
        3 => (0..3_u8).prop_map(Step::Join),
        3 => select(&[2, 100, 160]).prop_map(Step::Wait),
        4 => select(&[-100_000, -200, -40, 0, 200, 400, 100_000]).prop_map(Step::SetClock),
        3 => select(&[Step::List, Step::List, Step::Crash]),
        1 => any::<bool>().prop_map(Step::SetFull),
        2 => select(&[Step::Revoke, Step::Withdraw, Step::Backup, Step::Restore]),
        2 => select(&[Replica::Renewed, Replica::Released, Replica::Twin]).prop_map(Step::RevokeOn),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn ended_invitation_stays_ended(seed: u64, uses in 1..4_u16, steps in vec(step(), 1..10)) {
        live(seed, uses, &steps);
    }
}

#[test]
fn no_clock_copy_or_rotation_revives_an_invitation() {
    use Step::{Crash, Join, List, Restore, Revoke, RevokeOn, SetClock, SetFull, Wait, Withdraw};
    for steps in [
        &[SetClock(400), List, Crash][..],
        &[SetClock(400), Wait(2), SetClock(0), Crash],
        &[SetFull(true), SetClock(400), List, Crash],
        &[SetFull(true), SetClock(400), Wait(2)],
        &[Wait(160), SetClock(-160), Wait(160)],
        &[SetClock(200), Crash, SetClock(0), Wait(160)],
        &[Withdraw, Crash],
        &[Join(0), Restore],
        &[Revoke, Restore],
        &[
            RevokeOn(Replica::Renewed),
            RevokeOn(Replica::Released),
            RevokeOn(Replica::Twin),
        ],
    ] {
        live(1, 1, steps);
    }
}

#[tokio::test(start_paused = true)]
async fn file_of_the_release_keeps_its_invitation_and_gets_an_owner() {
    let world = World::new(1, 2).await;
    assert_eq!(world.join(1).await, Ok(()));
    let written = world.disk.ledger.lock().clone().unwrap();
    *world.disk.ledger.lock() = Some(as_released(&written));
    world.inject(Fault::Crash).await;
    sleep(Duration::from_secs(1)).await;
    // Each new file has another origin.
    let origin = world.disk.origin();
    let expected = written.replace(&format!(" {}\"", &origin[1..]), &format!(" {origin}\""));
    assert_eq!(*world.disk.ledger.lock(), Some(expected));
    for (host, expected) in [(1, Ok(())), (3, Ok(())), (5, ended(End::Used))] {
        assert_eq!(world.join(host).await, expected);
    }
}

/// The program at the first address has read the invitation. It uses that itself, and passes on the answers.
#[tokio::test(start_paused = true)]
async fn answer_for_another_claim_is_refused_and_does_not_hide_the_issuer() {
    let world = World::new(1, 5).await;
    let send = async |body: &[u8]| {
        let issuer = world.cluster.addr("issuer");
        world
            .guest
            .request_from(&world.stranger, issuer, body)
            .await
    };
    let seen = Mutex::new(Vec::new());
    let record =
        async |_: &str, body: &[u8]| send(body).await.inspect(|it| seen.lock().push(it.clone()));
    let addresses = ["other", "issuer"].map(str::to_owned);
    for host in [2, 3] {
        assert!(
            redeem_claim(&addresses[1..], &world.claim(host), &record)
                .await
                .is_ok()
        );
    }
    for answer in seen.into_inner() {
        let request = async |at: &str, body: &[u8]| match at {
            "other" => Ok(answer.clone()),
            _ => send(body).await,
        };
        let refused = redeem_claim(&addresses[..1], &world.claim(0), &request).await;
        assert_eq!(
            refused.err(),
            Some(RedeemError::Unsigned("other".to_owned()))
        );
        assert!(
            redeem_claim(&addresses, &world.claim(0), &request)
                .await
                .is_ok()
        );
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

//! The invitations in the state directory of a release. An open one still admits its hosts, and no other one admits any.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, Result, bail};
use daemon::api::invitations::{Invitation, Invitations};
use lab::e2e::agent::Agent;
use libnetwork::keys::invitations::{Claim, Fingerprint, RedeemError, Refusal, redeem_claim};
use networkdb::Keyring;
use networkdb::internal::NodeKey;
use networkdb::internal::node::Guest;
use serde_json::Value;

use crate::facts::{self, Facts};
use crate::state::{add_values, start_agent, start_node, unpack};

const LEDGER: &str = "invitations.json";

#[tokio::test]
async fn agent_lists_the_invitations_and_admits_hosts_as_they_allow() -> Result<()> {
    for release in facts::releases(LEDGER)? {
        let dir = unpack(&release)?;
        let seconds = move_to_the_present(&dir.path().join(LEDGER))?;
        let keyring = Keyring::parse(&fs::read_to_string(dir.path().join("gossip.key"))?)?;
        let node = start_node(dir.path()).await?;
        let (tag, issuer) = (node.id().tag(), Fingerprint::of(&node.key().public()));
        node.close().await;
        let agent = start_agent(dir.path())?;
        let (mut facts, mut states) = (Facts::new(), BTreeSet::new());
        for mut invitation in list(&agent)? {
            let guest = Guest::of(u64::from_str_radix(&invitation.id, 16)?, tag, &keyring);
            let join = async |host| join(&agent, (&guest, issuer), &keyring, host).await;
            if invitation.state == "open" {
                for host in invitation.used..invitation.uses {
                    assert_eq!(join(host).await?, "admitted");
                }
            }
            let refusal = join(invitation.uses).await?;
            assert_eq!(refusal, invitation.state.replace("open", "used"));
            states.insert(invitation.state.clone());
            invitation.expires -= seconds;
            // It is the name of this machine.
            invitation.issuer.clear();
            add_values(&invitation.id, &invitation, &mut facts)?;
        }
        assert_eq!(
            Vec::from_iter(states),
            ["open", "revoked", "rotated", "used"]
        );
        facts::compare(&release.join("invitations.txt"), &facts)?;

        // The second start reads what this version has written.
        let written = list(&agent)?;
        drop(agent);
        let read = list(&start_agent(dir.path())?)?;
        assert_eq!(format!("{read:?}"), format!("{written:?}"));
    }
    Ok(())
}

/// Changes the file as if the last invitation had just been issued here, because none lasts over 90 days. Returns the shift in seconds.
fn move_to_the_present(file: &Path) -> Result<u64> {
    let mut ledger: Value = serde_json::from_slice(&fs::read(file)?)?;
    let entries = ledger["invitations"].as_array_mut().context("a list")?;
    let created = entries
        .iter()
        .filter_map(|it| it["record"]["created"].as_u64());
    let last = created.max().context("an invitation")?;
    let seconds = UNIX_EPOCH.elapsed()?.as_secs().checked_sub(last);
    let seconds = seconds.context("the clock is before the time of the record")?;
    for entry in entries {
        for name in ["created", "expires"] {
            let time = &mut entry["record"][name];
            *time = (time.as_u64().context("a time")? + seconds).into();
        }
    }
    // Since 0.1.5, an agent drops the invitations of a copy. It knows its own file by the time of its creation, and by the machine.
    if let Some((node, _)) = ledger["owner"].as_str().and_then(|it| it.split_once(' ')) {
        let created = fs::metadata(file)?.created()?.duration_since(UNIX_EPOCH)?;
        let machine = fs::read_to_string("/sys/class/dmi/id/product_uuid").unwrap_or_default();
        let machine = machine.trim().to_lowercase();
        ledger["owner"] = format!("{node} {} {machine}", created.as_nanos()).into();
    }
    fs::write(file, ledger.to_string())?;
    Ok(seconds)
}

fn list(agent: &Agent) -> Result<Vec<Invitation>> {
    let list: Invitations = serde_json::from_str(&agent.get("/v1/invitations")?)?;
    Ok(list.invitations)
}

/// Asks for the keys as the new host with a number. Returns `admitted`, or the state for which the agent refuses.
async fn join(
    agent: &Agent,
    (guest, issuer): (&Guest, Fingerprint),
    keyring: &Keyring,
    host: u16,
) -> Result<String> {
    let claim = Claim {
        key: NodeKey::from_secret([u8::try_from(host + 1)?; 32]),
        number: guest.number,
        issuer,
        name: "new".to_owned(),
        node: None,
    };
    let request = async |address: &str, body: &[u8]| guest.request(address, body).await;
    match redeem_claim(&[agent.gossip.to_string()], &claim, request).await {
        Ok(grant) => {
            assert_eq!(grant.keys, [keyring.primary().to_base64()]);
            Ok("admitted".to_owned())
        }
        Err(RedeemError::Refused(Refusal::Ended(end))) => Ok(format!("{end:?}").to_lowercase()),
        Err(error) => bail!("invitation {:x}: {error:?}", guest.number),
    }
}

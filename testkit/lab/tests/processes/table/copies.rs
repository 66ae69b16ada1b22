//! The copies that the cluster keeps of lasting entries.

use lab::e2e::http::Connection;
use networkdb::{Db, Raw};

use super::*;

/// The networks, named by the interface that writes their entry.
const NETWORKS: [&str; 3] = ["shell", "api", "rust"];

/// Returns the ids of the hosts that have stored a network.
fn copies(agent: &Agent, network: &str) -> Result<Vec<String>> {
    let holders = agent.get(&format!("/v1/networks/{network}/holders"))?;
    let mut holders: Value = serde_json::from_str(&holders)?;
    Ok(serde_json::from_value(holders["copies"].take())?)
}

/// Waits until three hosts have the entry of each network.
fn await_copies(hosts: &[Agent]) -> Result<()> {
    for network in NETWORKS {
        let has_entry = |host: &&Agent| {
            let entry = host.get(&format!("/getentry?nid={network}&tname=t&key=k&unsafe"));
            entry.is_ok_and(|it| it.contains("v:`v`"))
        };
        let is_kept = || Ok(hosts.iter().filter(has_entry).count() >= 3);
        until(&format!("three copies of {network}"), 2 * SOON, is_kept)?;
    }
    Ok(())
}

/// Writes a lasting entry from a program without a disk, which then leaves.
#[tokio::main(flavor = "current_thread")]
async fn write_from_rust(seed: &Agent) -> Result<()> {
    let db = Db::builder().seeds([seed.gossip]).start().await?;
    let table = db.network("rust").await?.lasting_table::<Raw>("t")?;
    table.put("k", &b"v".to_vec()).await?;
    Ok(db.try_leave().await?)
}

#[test]
fn entries_outlast_the_replacement_of_all_hosts() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let start = |number: usize, others: &[Agent]| {
        let state = format!("--state-dir={}/{number}", dir.path().display());
        let seeds = others.iter().map(|it| format!("--join={}", it.gossip));
        let args = Vec::from_iter(seeds.chain([state, "--preset=fast".to_owned()]));
        let agent = Agent::start(&format!("n{number}"), &args)?;
        until("the members", SOON, || {
            Ok(agent.members()?.len() == others.len() + 1)
        })?;
        anyhow::Ok(agent)
    };
    let mut hosts = Vec::new();
    for number in 0..5 {
        hosts.push(start(number, &hosts)?);
    }
    run(&hosts[0], "put shell t k v")?.text()?;
    hosts[1].join_network("api")?;
    let mut connection = Connection::open(hosts[1].diagnostic)?;
    ensure!(
        connection
            .send("PUT", "/v1/networks/api/tables/t/entries/k?raw", "v")?
            .status
            == 201
    );
    write_from_rust(&hosts[2])?;
    await_copies(&hosts)?;
    assert_eq!(copies(&hosts[4], "shell")?.len(), 3);
    let listed = run(&hosts[0], "ls")?.text()?;
    ensure!(
        listed
            .lines()
            .any(|it| it.starts_with("shell") && it.ends_with("3/3")),
        "{listed}"
    );

    for number in 5..10 {
        let old = hosts.remove(0);
        let mut holders = copies(&hosts[0], "shell")?;
        holders.retain(|it| *it != old.id);
        let id = old.id.clone();
        drop(old);
        let holder = hosts
            .iter()
            .find(|it| holders.contains(&it.id))
            .context("a copy")?;
        until("the failure", SOON, || Ok(holder.members()?.len() == 4))?;
        let is_reported = || {
            Ok(holder
                .get("/v1/status")?
                .contains(r#"shell\": only 2 of 3"#)
                == (holders.len() == 2))
        };
        until("the finding", SOON, is_reported)?;
        let removed = Connection::open(holder.diagnostic)?.send(
            "DELETE",
            &format!("/v1/members/{id}"),
            "",
        )?;
        ensure!(removed.status / 100 == 2, "{}", removed.body);
        await_copies(&hosts)?;
        hosts.push(start(number, &hosts)?);
    }
    for network in NETWORKS {
        assert_eq!(
            run(&hosts[4], &format!("get {network} t k --attach"))?.text()?,
            "v"
        );
    }
    Ok(())
}

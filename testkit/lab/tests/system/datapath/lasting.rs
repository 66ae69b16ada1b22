//! Lasting entries in a network for containers.

use daemon::api::endpoints::detach;
use daemon::api::networks::NetworkDetails;
use diagnostic::api::Networks;

use super::attach::up_with_network;
use super::*;

/// Runs `networkdb table` on a host, and returns its output.
fn table(bed: &Overlay, host: usize, line: &str) -> Result<String> {
    let mut command = bed.on(host)?;
    command.arg(binary()?).arg("table").args(line.split(' '));
    let output = command.args(["--agent", "127.0.0.1:2000"]).output()?;
    ensure!(output.status.success(), "{line}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn host_keeps_entries_without_a_data_path_until_they_are_deleted() -> Result<()> {
    let Some(mut bed) = up_with_network("lasting", 2, 171)? else {
        return Ok(());
    };
    let id = bed.call(1, &NetworkDetails::get("app"))?.id;
    let web = bed.attached_container(1, "app", "web")?;
    let namespace = bed.namespace(1, id.as_str())?;
    table(&bed, 1, "put app config color blue")?;
    ensure!(table(&bed, 2, "get app config color")? == "blue");
    ensure!(table(&bed, 2, "ls app idle_hosts -q")?.lines().count() == 1);
    bed.call(1, &detach("app", &"web".to_owned().try_into()?))?;
    drop(web);
    until("the data path to go", SOON, || Ok(!namespace.exists()))?;
    bed.end(1, Signal::KILL)?;
    bed.start(1)?;
    ensure!(table(&bed, 1, "get app config color")? == "blue");
    ensure!(table(&bed, 1, "ls app overlay_peer_table -q")?.is_empty());
    ensure!(!namespace.exists() && !bed.get(1, "/v1/status")?.contains(id.as_str()));
    let refused = bed.call(2, &NetworkDetails::remove("app"));
    let refused = format!("{:#}", refused.err().context("a network with entries")?);
    ensure!(refused.contains("table detach"), "{refused}");

    let one = bed.attached_container(1, "app", "one")?;
    let two = bed.attached_container(2, "app", "two")?;
    let echo = Echo::start(&one, 0)?;
    wait_reachable(&two, one.ip(0)?)?;
    drop((echo, one, two));
    until(
        "the data path to go again",
        SOON,
        || Ok(!namespace.exists()),
    )?;
    ensure!(table(&bed, 2, "rm app config color")? == "1\n");
    for host in 1..=2 {
        until("the host to leave", SOON, || {
            Ok(!bed.call(host, &Networks::get())?.networks.contains(&id))
        })?;
    }
    until("the network to be unused", SOON, || {
        Ok(bed.call(1, &NetworkDetails::remove("app")).is_ok())
    })?;
    Ok(())
}

//! Networks whose layout is defined for the cluster, not in the config files of hosts.

use daemon::api::networks::NetworkRequest;
use diagnostic::{Call, Method};
use serde_json::{Value, json};

use super::*;

#[test]
fn defined_network_needs_no_config_file() -> Result<()> {
    let Some(bed) = up_with("defined", 2, 145, "{}", &[])? else {
        return Ok(());
    };
    let subnet = ["10.0.1.0/24"];
    let app: NetworkRequest = serde_json::from_value(json!({"name": "app", "subnets": subnet}))?;
    let app = bed.call(1, &app.create())?;
    let id = app.id.as_str();
    let mut containers = Vec::new();
    for host in 1..=2 {
        let attach = Call::<Value>::new(Method::PUT, &["networks", id]);
        bed.call(host.into(), &attach)?;
        containers.push(bed.container(host.into(), id, 10 + host, &subnet)?);
    }
    let [one, two] = &containers[..] else {
        unreachable!("two were started");
    };
    let _echo = Echo::start(two, 0)?;
    wait_reachable(one, two.ip(0)?)?;

    // The config file of a host cannot change the layout of the cluster.
    let layout = json!({"segments": [{"vni": 4097, "subnets": subnet}]});
    let config = json!({"overlay-networks": {id: layout}}).to_string();
    let state = bed.state_dir(1);
    let file = state.with_file_name("config.json");
    std::fs::write(file, config)?;
    bed.agent(1)?.signal(Signal::HUP)?;
    until("the other layout to be reported", SOON, || {
        Ok(bed.get(1, "/v1/status")?.contains("another layout"))
    })?;
    let segments = bed.report(1, id)?.segments;
    ensure!(segments.len() == 1 && app.vni.is_some_and(|vni| vni.number() == segments[0].vni));
    wait_reachable(one, two.ip(0)?)
}

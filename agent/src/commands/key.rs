//! `networkdb key rotate`: replaces the gossip key, and removes hosts for good.

use std::process::ExitCode;

use anyhow::Result;
use daemon::api::encryption::{Rotation, RotationRequest};
use daemon::process::print_line;
use daemon::process::sudo::for_reader;

use super::args::{KeyAction, OutputFormat};
use super::report::{exit_code, print_json, print_table};
use super::root;

/// Runs the command.
pub(crate) async fn run(KeyAction::Rotate(args): &KeyAction) -> Result<ExitCode> {
    let client = args.common.server.client()?;
    // A command that restarts the agent would interrupt the rotation.
    let is_own = args.common.server.agent.is_none();
    let _turn = is_own.then(root::take_turn_if_root).transpose()?;
    let mut request = RotationRequest::default();
    request.remove = args.remove.clone();
    request.force = args.force;
    let rotated = async {
        let rotation = daemon::call(&client, &request.send()).await?;
        match args.common.output {
            OutputFormat::Json => print_json(&rotation)?,
            OutputFormat::Text => print(&rotation),
        }
        let advice = "To keep them, read them there with `networkdb table get` before it leaves";
        super::leave::warn_of_sole_networks(rotation.sole_networks.iter(), advice);
        Ok(())
    };
    Ok(exit_code(&client, rotated.await))
}

fn print(rotation: &Rotation) {
    let groups = [
        (&rotation.recipients, "has the new key"),
        (&rotation.left_out, "left out"),
        (&rotation.removed, "removed"),
    ];
    let rows = groups.into_iter().flat_map(|(hosts, result)| {
        hosts.iter().map(move |host| {
            let address = host.address.map_or("-".to_owned(), |it| it.to_string());
            [&*host.name, &address, &host.node, result].map(str::to_owned)
        })
    });
    print_table(["NAME", "ADDRESS", "ID", "RESULT"], rows);
    print_line(&for_reader(
        "\nAll earlier tokens and invitations are revoked. If a host with the new key is not yours, run: networkdb key rotate --remove ID",
    ));
    if !rotation.left_out.is_empty() {
        print_line(
            "On each host that was left out, run the command that `networkdb invite` prints here.",
        );
    }
}

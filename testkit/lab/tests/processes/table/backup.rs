//! `networkdb table export` and `import`.

use super::*;

/// Returns the entries of an export, without the times of their expiry.
fn entries(export: &str) -> Result<Vec<Value>> {
    let file: Value = serde_json::from_str(export)?;
    let mut entries = file["networkdb_entries"]
        .as_array()
        .context("an export")?
        .clone();
    for entry in &mut entries {
        entry["expires"] = entry["expires"].is_string().into();
    }
    Ok(entries)
}

#[test]
fn import_undoes_a_delete_of_all_entries() -> Result<()> {
    let agent = Agent::start::<&str>("n1", &[])?;
    run(&agent, "put n t text é·x")?.text()?;
    run_with(&agent, "put n t bytes -", b"\xff\0\r\n")?.text()?;
    run(&agent, "put n t timed v --ttl 1h")?.text()?;
    run(&agent, "put n t own v --owned")?.text()?;
    run(&agent, "put other u k v")?.text()?;
    let before = run(&agent, "export")?.text()?;
    run(&agent, "rm n t --all")?.text()?;
    run(&agent, "put other u k changed")?.text()?;

    let expired = r#"{"network":"n","table":"t","key":"old","value":"","lasting":true,"expires":"2021-01-01T00:00:00Z"},"#;
    let file = before.replacen('\n', expired, 1);
    let cut = &file[..file.len() - 4];
    run_with(&agent, "import -", cut.as_bytes())?.fails(1, "nothing was imported")?;
    run_with(&agent, "import - n none", file.as_bytes())?.fails(1, "other tables: n t, other u")?;
    assert_eq!(run(&agent, "ls n t -q")?.text()?, "");

    let imported = run_with(&agent, "import -", file.as_bytes())?;
    for skipped in [
        "--replace would overwrite: 1",
        "owners write: 1",
        "expired entries: 1",
    ] {
        ensure!(imported.stderr.contains(skipped), "{imported:?}");
    }
    assert_eq!(imported.text()?, "imported entries: 3\n");
    assert_eq!(run(&agent, "get other u k")?.text()?, "changed");
    run_with(&agent, "import - other --replace", file.as_bytes())?.text()?;
    let mut lasting = entries(&before)?;
    lasting.retain(|it| it["lasting"] == true);
    assert_eq!(entries(&run(&agent, "export")?.text()?)?, lasting);
    let ttl = run(&agent, "get n t timed -o json")?.json()?["ttl"].as_f64();
    ensure!(
        ttl.is_some_and(|it| (3_000.0..3_600.0).contains(&it)),
        "{ttl:?}"
    );
    Ok(())
}

#[test]
fn foreign_file_needs_a_table_and_changes_nothing_if_it_has_an_error() -> Result<()> {
    let agent = Agent::start::<&str>("n1", &[])?;
    run_with(&agent, "import -", b"A=1")?.fails(1, "add NETWORK and TABLE")?;
    run_with(&agent, "import - n t", b"A=1\nB=$HOME")?.fails(1, "line 2")?;
    run_with(&agent, "import - _cluster t", b"A=1")?.fails(1, "belongs to the agent")?;
    run(&agent, "ls n")?.fails(3, "not attached")?;
    run_with(&agent, "import - n t", b"\xef\xbb\xbfA=1\r\nB='x y'\r\n")?.text()?;
    assert_eq!(run(&agent, "get n t")?.text()?, "A\t1\nB\tx y\n");
    Ok(())
}

#[test]
fn export_of_all_networks_omits_none_that_other_hosts_have() -> Result<()> {
    let agents = Agent::start_chain(2, &["--preset", "fast"])?;
    let (one, two) = (&agents[0], &agents[1]);
    run(one, "put n t k v --owned")?.text()?;
    let knows = || Ok(two.get("/v1/networks")?.contains(r#""elsewhere":["n"]"#));
    until("the attachment", SOON, knows)?;
    run(two, "export")?.fails(3, "these networks: n")?;
    assert_eq!(entries(&run(two, "export --attach")?.text()?)?.len(), 1);
    run(two, "ls n")?.fails(3, "not attached")
}

//! The blocks of code in the README of `networkdb` and in its reference.

mod networkdb_readme_1 {
    use networkdb::{BoxError, Db, MemberChange};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let first = Db::builder().node_id("first").start().await?;
        let ports = first.network("app").await?.table::<u16>("ports")?;
        ports.put("web", &8080).await?;

        // `network` returns when this node has the entries of the others.
        let second = Db::builder().seeds([first.addr()]).start().await?;
        let ports = second.network("app").await?.table::<u16>("ports")?;
        let web = ports.get("web")?.ok_or("not registered")?;
        let node = second.addr_of(&web.owner).ok_or("its node is down")?;
        assert_eq!(format!("{}:{}", node.ip(), web.value), "127.0.0.1:8080");

        let mut members = second.watch_members().await?;
        while let Some(change) = members.next().await {
            match change {
                MemberChange::Up { id, .. } if id == web.owner => first.leave().await,
                MemberChange::Left { .. } | MemberChange::Down { .. } => break,
                _ => {}
            }
        }
        assert!(ports.get("web")?.is_none());
        Ok(())
    }
}

mod networkdb_src_lib_1 {
    use networkdb::{BoxError, Db};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let first = Db::builder().start().await?;
        let second = Db::builder().seeds([first.addr()]).start().await?;

        let flags = first.network("app").await?.table::<bool>("flags")?;
        flags.put("dark-mode", &true).await?;

        let flags = second.network("app").await?.table::<bool>("flags")?;
        println!("{:?}", flags.get("dark-mode")?.map(|flag| flag.value));
        assert!(flags.get("dark-mode")?.is_some_and(|flag| flag.value));
        Ok(())
    }
}

mod networkdb_src_db_builder_1 {
    use networkdb::{BoxError, Db, Keyring};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder()
            .bind(([0, 0, 0, 0], 7946).into())
            .keys(Keyring::parse(&std::fs::read_to_string("gossip.key")?)?)
            .seeds(["db1.example.com", "db2.example.com"])
            .start()
            .await?;
        Ok(())
    }
}

mod networkdb_src_db_codec_1 {
    fn main() {
        use networkdb::{BoxError, Codec};

        /// Big-endian numbers of 8 bytes.
        enum BigEndian {}

        impl Codec for BigEndian {
            type Value = u64;

            fn encode(value: &u64) -> Result<Vec<u8>, BoxError> {
                Ok(value.to_be_bytes().to_vec())
            }

            fn decode(bytes: &[u8]) -> Result<u64, BoxError> {
                Ok(u64::from_be_bytes(bytes.try_into()?))
            }
        }

        async fn open(network: networkdb::Network) -> Result<(), BoxError> {
            let sizes = network.table::<BigEndian>("sizes")?;
            sizes.put("/index.html", &512).await?;
            Ok(())
        }
    }
}

mod networkdb_src_db_keys_1 {
    use networkdb::{BoxError, Db, GossipKey, Keyring};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let [old, new] = [(); 2].map(|()| GossipKey::generate().to_base64());
        let db = Db::builder().keys(Keyring::parse(&old)?).start().await?;
        for keys in [format!("{old}\n{new}"), format!("{new}\n{old}"), new] {
            db.set_keys(Keyring::parse(&keys)?).await?;
        }
        Ok(())
    }
}

mod networkdb_src_db_members_1 {
    use networkdb::{BoxError, Db, MemberChange};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let mut changes = db.watch_members().await?;
        let _closing = tokio::spawn(async move { db.close().await });
        while let Some(change) = changes.next().await {
            match change {
                MemberChange::Up { id, addr, .. } => println!("{id} is at {addr}"),
                MemberChange::Down { id, .. } | MemberChange::Left { id, .. } => {
                    println!("{id} is down or has left")
                }
                _ => {}
            }
        }
        Ok(())
    }
}

mod networkdb_src_db_mirror_1 {
    use networkdb::{BoxError, Db};
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let routes = db.network("app").await?.table::<u16>("routes")?;
        routes.put("shop/a", &8001).await?;

        let mut ports = routes.mirror("shop/").await?;
        assert_eq!(ports.current()["shop/a"].value, 8001);

        routes.put("shop/b", &8002).await?;
        ports.changed().await?;
        assert_eq!(ports.prefix("shop/").len(), 2);
        Ok(())
    }
}

mod networkdb_src_db_mod_1 {
    use networkdb::{BoxError, Db};
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let first = Db::builder().start().await?;
        let second = Db::builder().seeds([first.addr()]).start().await?;

        let messages = first.network("app").await?.table::<String>("motd")?;
        messages.put("today", &"hello".to_owned()).await?;

        let messages = second.network("app").await?.table::<String>("motd")?;
        assert_eq!(
            messages.get("today")?.map(|entry| entry.value).as_deref(),
            Some("hello")
        );
        Ok(())
    }
}

mod networkdb_src_db_network_1 {
    use networkdb::{BoxError, Db};
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let network = db.network("app").await?;
        assert_eq!(network.members(), [db.id().clone()]);
        Ok(())
    }
}

mod networkdb_src_db_table_1 {
    use networkdb::{BoxError, Db};
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let sessions = db.network("shop").await?.table::<u32>("open-sessions")?;
        sessions.put(db.id().as_str(), &3).await?;

        let mut total = 0;
        for entry in sessions.try_iter() {
            total += entry?.value;
        }
        assert_eq!(total, 3);
        Ok(())
    }
}

mod networkdb_src_db_table_2 {
    use networkdb::{BoxError, Db};
    use std::ops::Bound::{Excluded, Unbounded};
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let visits = db.network("app").await?.table::<u32>("visits")?;
        for day in ["2030-01-31", "2030-02-01", "2030-02-02"] {
            visits.put(day, &1).await?;
        }
        assert_eq!(visits.try_range("2030-02".."2030-03").count(), 2);

        // A page of at most 100 entries, after the last key of the page before.
        let page = visits
            .try_range((Excluded("2030-02-01"), Unbounded))
            .take(100);
        assert_eq!(page.count(), 1);
        Ok(())
    }
}

mod networkdb_src_db_watch_1 {
    use networkdb::{BoxError, Change, Db};

    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let jobs = db.network("app").await?.table::<String>("jobs")?;
        jobs.put("job-1", &"running".to_owned()).await?;
        let mut changes = jobs.watch("job-").await?;
        jobs.delete("job-1").await?;
        let _closing = tokio::spawn(async move { db.close().await });
        while let Some(change) = changes.next().await {
            match change {
                Change::Put(job) => println!("{} is {}", job.key, job.value),
                Change::Removed { key, reason, .. } => println!("{key} was removed: {reason:?}"),
                _ => {}
            }
        }
        Ok(())
    }
}

mod networkdb_src_db_watch_2 {
    use networkdb::{BoxError, Db};
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let routes = db.network("app").await?.table::<u16>("routes")?;
        let mut changes = routes.watch("").await?;
        while let Some(change) = changes.next_existing().await? {
            println!("{change:?}");
        }
        println!("all routes are known");
        Ok(())
    }
}

mod networkdb_src_db_written_1 {
    use networkdb::{BoxError, Db};
    use std::time::Duration;
    #[tokio::main]
    async fn main() -> Result<(), BoxError> {
        let db = Db::builder().start().await?;
        let flags = db.network("app").await?.table::<bool>("flags")?;
        let written = flags.put("read-only", &true).await?;
        written.seen_by_all(Duration::from_secs(5)).await?;
        Ok(())
    }
}

mod networkdb_src_node_test_1 {
    use networkdb::BoxError;
    use networkdb::test::{Cluster, eventually};

    // In a test: #[tokio::test(start_paused = true)]
    #[tokio::main(flavor = "current_thread", start_paused = true)]
    async fn main() -> Result<(), BoxError> {
        let cluster = Cluster::new(1);
        let mut flags = Vec::new();
        for name in ["a", "b", "c"] {
            let db = cluster.start_agent(name).await;
            flags.push(db.network("app").await?.table::<bool>("flags")?);
        }
        let is_set = |node: usize, key| flags[node].get(key).is_ok_and(|entry| entry.is_some());
        flags[2].put("red", &true).await?;
        eventually(|| is_set(0, "red")).await;

        // The entries of a crashed node vanish on the others.
        cluster.crash("c").await;
        eventually(|| !is_set(0, "red")).await;

        // Nothing passes a link that is cut. When it heals, the nodes exchange what they have missed.
        cluster.cut("a", "b");
        flags[0].put("blue", &true).await?;
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        assert!(!is_set(1, "blue"));
        cluster.heal("a", "b");
        eventually(|| is_set(1, "blue")).await;
        Ok(())
    }
}

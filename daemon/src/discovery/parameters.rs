//! The query parameters of a request. Each call takes the parameters that Docker defines for it. As in Docker, other
//! parameters are ignored.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::Query;
use axum::http::Uri;

/// The parameters that no call has taken yet.
#[derive(Debug)]
pub(super) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    pub(super) fn parse(uri: &Uri) -> Result<Self, String> {
        let Query(all) =
            Query::<Vec<(String, String)>>::try_from_uri(uri).map_err(|it| it.body_text())?;
        // As in Docker, the first value of a parameter counts, and an empty value counts as absent.
        Ok(Self(
            all.into_iter()
                .rev()
                .filter(|(_, value)| !value.is_empty())
                .collect(),
        ))
    }

    pub(super) fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name)
    }

    /// Takes a boolean parameter, and parses it as Docker does.
    pub(super) fn is_on(&mut self, name: &str) -> bool {
        self.take(name).is_some_and(|it| {
            !["0", "no", "false", "none"].contains(&it.trim().to_ascii_lowercase().as_str())
        })
    }

    /// Takes a boolean parameter that is not supported. Fails with `reason` if it is true.
    pub(super) fn refuse(&mut self, name: &str, reason: &str) -> Result<(), String> {
        match self.is_on(name) {
            true => Err(format!("this socket of networkdb refuses {name}: {reason}")),
            false => Ok(()),
        }
    }

    /// Takes a Unix time such as `1700000000.5`. As in Docker, -1 means no time.
    pub(super) fn time(&mut self, name: &str) -> Result<Option<Duration>, String> {
        let read = |text: &str| {
            let (seconds, fraction) = text.split_once('.').unwrap_or((text, "0"));
            Some(Duration::new(
                seconds.parse::<i64>().ok()?.max(0).cast_unsigned(),
                format!("{fraction:0<9.9}").parse().ok()?,
            ))
        };
        let time = self
            .take(name)
            .filter(|it| it != "-1")
            .map(|it| read(&it).ok_or_else(|| format!("{name} is no Unix time: {it:?}")));
        time.transpose()
    }
}

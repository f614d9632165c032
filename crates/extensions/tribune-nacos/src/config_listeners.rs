//! The configurations in one listen request. Clients put all of theirs in a single request, so one that is invalid or
//! unreadable must not hide the changes of the others.

use crate::error::Error;
use crate::names::ConfigName;
use crate::watches::WatchSubscription;

/// Maximum number of configurations in one request. Clients send batches of 3,000.
const LISTENED_MAX: usize = 4096;

/// A configuration's name, or why it is invalid, and the MD5 of the client's version.
pub(crate) type ListenEntry = (Result<ConfigName, Error>, String);

/// The subscriptions of one listen request.
pub(crate) struct ConfigListeners {
    pub(crate) configs: Vec<ListenedConfig>,
    /// Why an entry has no subscription.
    failure: Option<Error>,
}

pub(crate) struct ListenedConfig {
    pub(crate) name: ConfigName,
    md5: String,
    /// Whether the client is known to have the current content.
    pub(crate) is_current: bool,
    pub(crate) subscription: WatchSubscription<String>,
}

/// Collects the entries of a request, unless there are too many.
pub(crate) fn limit_entries(entries: impl Iterator<Item = ListenEntry>) -> Result<Vec<ListenEntry>, Error> {
    let entries: Vec<_> = entries.take(LISTENED_MAX + 1).collect();
    if entries.len() > LISTENED_MAX {
        return Err(Error::Invalid(format!("a request can listen to at most {LISTENED_MAX} configurations")));
    }
    Ok(entries)
}

impl ConfigListeners {
    pub(crate) async fn subscribe<F>(entries: Vec<ListenEntry>, subscribe: impl Fn(ConfigName) -> F) -> Self
    where
        F: Future<Output = Result<WatchSubscription<String>, Error>>,
    {
        let mut configs = Vec::new();
        let mut failure = None;
        for (name, md5) in entries {
            let subscribed = match name {
                Ok(name) => subscribe(name.clone()).await.map(|subscription| ListenedConfig {
                    name,
                    md5,
                    is_current: false,
                    subscription,
                }),
                Err(error) => Err(error),
            };
            match subscribed {
                Ok(config) => configs.push(config),
                Err(error) => failure = Some(error),
            }
        }
        Self { configs, failure }
    }

    /// Returns the configurations that differ from the client's version. Reports errors only if there are none.
    pub(crate) async fn changed(&mut self) -> Result<Vec<ConfigName>, Error> {
        let mut changed = Vec::new();
        let mut failure = self.failure.clone();
        for config in &mut self.configs {
            match config.subscription.current().await {
                Ok((md5, _)) if *md5 == config.md5 => config.is_current = true,
                Ok(_) => changed.push(config.name.clone()),
                Err(error) => failure = Some(error),
            }
        }
        match failure {
            Some(error) if changed.is_empty() => Err(error),
            _ => Ok(changed),
        }
    }
}

//! Checks the gossip settings against the keyring in the data directory, which takes precedence over `encrypt`.

use std::path::PathBuf;

use tribune_gossip::{KeyHistory, Keyring};

use super::Settings;
use crate::config::Config;
use crate::data_dir::{GOSSIP_DIR, KEYRING_FILE};

/// Returns whether the agent will have a gossip key, from its configuration or from a keyring file.
pub(super) fn has_gossip_key(settings: &Settings) -> bool {
    settings.cluster.gossip_key.is_some() || find_keyring_file(settings).is_some()
}

/// Rejects gossip settings that would have no effect.
pub(super) fn check_gossip_key(config: &mut Config, settings: &Settings) {
    // An invalid key has its own error, and an enrollment brings a key.
    let has_written_key = config.peek::<String>("encrypt").is_some_and(|key| !key.is_empty());
    if !has_written_key && !has_gossip_key(settings) && settings.invitation.is_none() {
        for key in ["encrypt_verify_incoming", "encrypt_verify_outgoing"] {
            if config.peek(key) == Some(true) {
                config.refuse(key, "needs a gossip key: set encrypt to the output of `tribune keygen`, or remove it");
            }
        }
    }
    if !config.text_only {
        refuse_changed_key(config, settings);
    }
}

/// Replacing the stored keys instead would cut this agent off from all that have not restarted yet.
fn refuse_changed_key(config: &mut Config, settings: &Settings) {
    let Some(configured) = &settings.cluster.gossip_key else { return };
    let Some(file) = find_keyring_file(settings) else { return };
    // The start reports a file that cannot be read.
    let Ok(Some(stored)) = Keyring::load(&file) else { return };
    let Ok(history) = KeyHistory::load(&file) else { return };

    if stored.contains(configured.primary()) {
        return;
    }
    // Without a history, this may be the usual state after a rotation. Enrolled hosts rotate by themselves.
    if history.is_empty() && !settings.tls.trust.is_enrolled() {
        let reason = format!(
            "is not in use: the agent has other keys in {}. Unless `tribune keyring` has replaced this key, make it \
             the key of the datacenter with `tribune keyring -install`, `-use` and `-remove`",
            file.display()
        );
        config.warn("encrypt", &reason);
    }
    if history.excludes(configured.primary()) {
        let reason = format!(
            "was changed, but the agent would keep using the keys in {}. Restore the previous value, and change the \
             key of the whole datacenter with `tribune keyring -install`, `-use` and `-remove`. If the other agents \
             already use the new key, delete that file instead",
            file.display()
        );
        config.refuse("encrypt", &reason);
    }
}

/// Returns the keyring file that the agent will read. At its first start, it copies that of a Consul agent.
fn find_keyring_file(settings: &Settings) -> Option<PathBuf> {
    if !settings.cluster.persists_keyring {
        return None;
    }
    let directories = [&settings.data_dir, &settings.consul_data_dir].into_iter().flatten();
    directories.map(|directory| directory.join(GOSSIP_DIR).join(KEYRING_FILE)).find(|file| file.exists())
}

#[cfg(test)]
mod tests {
    use tribune_gossip::generate_key;

    use super::*;
    use crate::config::settings::tests::resolve;

    #[test]
    fn encrypt_must_be_a_current_or_former_key() {
        let directory = tempfile::tempdir().unwrap();
        let read = |key: &str| {
            resolve(&format!("data_dir = {:?} bind_addr = \"127.0.0.1\" encrypt = {key:?}", directory.path()), false)
        };
        let [former, current, new] = [(); 3].map(|()| generate_key());
        read(&new).unwrap();

        let file = directory.path().join(GOSSIP_DIR).join(KEYRING_FILE);
        std::fs::create_dir(directory.path().join("local")).unwrap();
        for key in [&former, &current] {
            Keyring::new(key).unwrap().save(&file).unwrap();
        }
        read(&former).unwrap();
        read(&current).unwrap();
        let refused = read(&new).unwrap_err().to_string();
        assert!(refused.contains("encrypt was changed") && !refused.contains(&new), "{refused}");

        // The keyrings of Consul and of 0.1.0 have no history, so a former key looks like a new one.
        std::fs::remove_file(file.with_added_extension("history")).unwrap();
        let (_, warnings) = read(&new).unwrap();
        assert!(warnings.iter().any(|warning| warning.text.contains("encrypt is not in use")), "{warnings:?}");
    }

    #[test]
    fn gossip_verification_needs_a_key() {
        for key in ["encrypt_verify_incoming", "encrypt_verify_outgoing"] {
            let refused = resolve(&format!("{key} = true"), true).unwrap_err().to_string();
            assert!(refused.contains("needs a gossip key"), "{refused}");
            resolve(&format!("{key} = true encrypt = {:?}", generate_key()), true).unwrap();
        }
    }
}
